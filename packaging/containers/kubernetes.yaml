# Three members with TLS and authentication. See docs/guides/containers.md.
apiVersion: v1
kind: ConfigMap
metadata: {name: kvd, namespace: kvd}
data:
  KVD_DATA_DIR: /var/lib/etcd/data
  KVD_INITIAL_CLUSTER: "kvd-0=https://kvd-0.kvd-members.kvd.svc:2380,\
    kvd-1=https://kvd-1.kvd-members.kvd.svc:2380,\
    kvd-2=https://kvd-2.kvd-members.kvd.svc:2380"
  KVD_INITIAL_ROOT_PASSWORD_FILE: /secrets/root-password
  KVD_AUTO_COMPACTION_RETENTION: 1h
  KVD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  KVD_LISTEN_PEER_URLS: https://0.0.0.0:2380
  KVD_LISTEN_METRICS_URLS: http://0.0.0.0:2381
  KVD_CERT_FILE: /tls/server/tls.crt
  KVD_KEY_FILE: /tls/server/tls.key
  KVD_PEER_CERT_FILE: /tls/peer/tls.crt
  KVD_PEER_KEY_FILE: /tls/peer/tls.key
  KVD_PEER_TRUSTED_CA_FILE: /tls/peer/ca.crt
  KVD_PEER_CLIENT_CERT_AUTH: "true"
  # Addresses change, so the peer CA alone identifies a member.
  KVD_PEER_SKIP_CLIENT_SAN_VERIFICATION: "true"
  SSL_CERT_FILE: /tls/server/ca.crt # Unlike KVCTL_CACERT, this lets kvctl use the local socket.
  TMPDIR: /var/lib/etcd # Reading a backup needs space for a copy of the database.
---
apiVersion: v1
kind: Service
metadata: {name: kvd, namespace: kvd}
spec:
  selector: {app: kvd}
  ports: [{name: client, port: 2379}]
---
apiVersion: v1
kind: Service
metadata: {name: kvd-members, namespace: kvd}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Members must find each other to become ready.
  selector: {app: kvd}
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}, {name: metrics, port: 2381}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kvd, namespace: kvd}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: kvd}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: kvd, namespace: kvd}
spec:
  replicas: 3
  serviceName: kvd-members
  podManagementPolicy: Parallel # No pod is ready without a quorum.
  selector: {matchLabels: {app: kvd}}
  template:
    metadata: {labels: {app: kvd}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # They would add variables that begin with KVD_.
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: kvd}}}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: kvd}}
      containers:
        - name: kvd
          image: localhost/kvd:example
          command: [kvd]
          envFrom:
            - configMapRef: {name: kvd}
            - secretRef: {name: kvd-backup, optional: true} # KVD_BACKUP and the bucket's credentials
          env:
            - {name: KVD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: KVD_ADVERTISE_CLIENT_URLS, value: "https://$(KVD_NAME).kvd-members.kvd.svc:2379"}
            - {name: KVD_INITIAL_ADVERTISE_PEER_URLS, value: "https://$(KVD_NAME).kvd-members.kvd.svc:2380"}
            - {name: KVD_LOCAL_SOCKET, value: /run/kvd/kvd.sock}
            - {name: KVD_SYSTEM_USERS, value: 65532=root}
          startupProbe: {httpGet: {path: /livez, port: 2381}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 120}
          livenessProbe: {httpGet: {path: /livez, port: 2381}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: 2381}, periodSeconds: 5, timeoutSeconds: 5}
          resources:
            requests: {cpu: 100m, memory: 1Gi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: socket, mountPath: /run/kvd}
            - {name: root-password, mountPath: /secrets}
            - {name: server-tls, mountPath: /tls/server}
            - {name: peer-tls, mountPath: /tls/peer}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: root-password, secret: {secretName: kvd-root-password, defaultMode: 0440}}
        - {name: server-tls, secret: {secretName: kvd-server-tls, defaultMode: 0440}}
        - {name: peer-tls, secret: {secretName: kvd-peer-tls, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 8Gi}}
