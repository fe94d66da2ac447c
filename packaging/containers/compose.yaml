# Three members with TLS and authentication. See docs/guides/containers.md.
x-member: &member
  image: localhost/kvd:example
  command: [kvd]
  user: "65532:65532"
  read_only: true
  tmpfs: ["/run/kvd:uid=65532,mode=700"]
  cap_drop: [ALL]
  restart: unless-stopped
  stop_grace_period: 30s
  secrets: [root-password]
  healthcheck:
    # This needs a quorum but, unlike "endpoint health", no password.
    test: [CMD, kvctl, "--endpoints=https://127.0.0.1:2379", auth, status]
    interval: 5s
    start_period: 1m

# Unlike flags, variables also apply to "docker compose run kvd1 kvd member rejoin".
x-environment: &environment
  KVD_DATA_DIR: /var/lib/etcd/data
  KVD_INITIAL_CLUSTER: kvd1=https://kvd1:2380,kvd2=https://kvd2:2380,kvd3=https://kvd3:2380
  KVD_INITIAL_CLUSTER_STATE: ${KVD_INITIAL_CLUSTER_STATE:-new}
  KVD_INITIAL_ROOT_PASSWORD_FILE: /run/secrets/root-password
  KVD_AUTO_COMPACTION_RETENTION: 1h
  KVD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  KVD_LISTEN_PEER_URLS: https://0.0.0.0:2380
  KVD_CERT_FILE: /tls/server/tls.crt
  KVD_KEY_FILE: /tls/server/tls.key
  KVD_PEER_CERT_FILE: /tls/peer/tls.crt
  KVD_PEER_KEY_FILE: /tls/peer/tls.key
  KVD_PEER_TRUSTED_CA_FILE: /tls/peer/ca.crt
  KVD_PEER_CLIENT_CERT_AUTH: "true"
  # Addresses change, so the peer CA alone identifies a member.
  KVD_PEER_SKIP_CLIENT_SAN_VERIFICATION: "true"
  KVD_BACKUP: ${KVD_BACKUP:-file:///var/backups/kvd}
  KVD_LOCAL_SOCKET: /run/kvd/kvd.sock
  KVD_SYSTEM_USERS: 65532=root
  SSL_CERT_FILE: /tls/server/ca.crt # Unlike KVCTL_CACERT, this lets kvctl use the local socket.
  TMPDIR: /var/lib/etcd # Reading a backup needs space for a copy of the database.

services:
  kvd1:
    <<: *member
    environment:
      <<: *environment
      KVD_NAME: kvd1
      KVD_ADVERTISE_CLIENT_URLS: https://kvd1:2379
      KVD_INITIAL_ADVERTISE_PEER_URLS: https://kvd1:2380
      KVD_LISTEN_UI_URLS: https://0.0.0.0:2382
    ports: ["127.0.0.1:2379:2379", "127.0.0.1:2382:2382"]
    volumes: ["kvd1:/var/lib/etcd", "backup:/var/backups/kvd", "./secrets/server:/tls/server:ro", "./secrets/peer:/tls/peer:ro"]
  kvd2:
    <<: *member
    environment:
      <<: *environment
      KVD_NAME: kvd2
      KVD_ADVERTISE_CLIENT_URLS: https://kvd2:2379
      KVD_INITIAL_ADVERTISE_PEER_URLS: https://kvd2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["kvd2:/var/lib/etcd", "backup:/var/backups/kvd", "./secrets/server:/tls/server:ro", "./secrets/peer:/tls/peer:ro"]
  kvd3:
    <<: *member
    environment:
      <<: *environment
      KVD_NAME: kvd3
      KVD_ADVERTISE_CLIENT_URLS: https://kvd3:2379
      KVD_INITIAL_ADVERTISE_PEER_URLS: https://kvd3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["kvd3:/var/lib/etcd", "backup:/var/backups/kvd", "./secrets/server:/tls/server:ro", "./secrets/peer:/tls/peer:ro"]

volumes:
  kvd1:
  kvd2:
  kvd3:
  backup:
    external: true # "docker compose down -v" does not delete it. Create it with "docker volume create".
    name: ${COMPOSE_PROJECT_NAME:-containers}_backup

secrets:
  root-password:
    file: ./secrets/root-password
