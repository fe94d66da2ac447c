# Defines the deb and rpm packages. "make package" builds the binaries, runs
# packaging/assemble to generate files and append their entries to this file's
# contents, and then runs nfpm. nfpm reads ARCH, VERSION and DIST (the build
# output directory) from the environment.
name: kvd
arch: ${ARCH}
platform: linux
version: ${VERSION}
version_schema: semver
release: "1"
section: database
priority: optional
maintainer: The kvd authors <kvd@localhost>
description: |
  key-value store with the etcd v3 API
  kvd is a durable key-value store, compatible with the clients, data files
  and flags of etcd 3.7. It is designed to run as a systemd service. This
  package also includes kvctl, the command-line client.
license: Apache-2.0
recommends: [bash-completion]
overrides:
  deb:
    # libc6 is needed only for the loader of position-independent executables.
    # A container without systemd can use the standalone tools that postinst calls.
    # systemd has no minimum version, because it ignores unit settings that it does not know.
    depends: [libc6, systemd | systemd-standalone-sysusers, systemd | systemd-standalone-tmpfiles]
    # The debs must not conflict, because apt would remove the server to install the client.
    # In an rpm, "replaces" would install the server on every client at its next upgrade.
    replaces: [kvctl]
    # packaging/assemble fills in the version.
    provides: [kvctl (= DEB_VERSION)]
    scripts:
      preinstall: packaging/deb/preinst
      postinstall: packaging/deb/postinst
      preremove: packaging/deb/prerm
      postremove: packaging/deb/postrm
  rpm:
    depends: [systemd, coreutils, findutils]
    # rpm and dnf report a conflict, and remove nothing.
    conflicts: [kvctl]
    scripts:
      preinstall: packaging/rpm/pre
      postinstall: packaging/rpm/post
      preremove: packaging/rpm/preun
      postremove: packaging/rpm/postun
rpm:
  buildhost: localhost
  group: Applications/Databases
  summary: Key-value store with the etcd v3 API
contents:
  - {src: "${DIST}/${ARCH}/kvd", dst: /usr/bin/kvd, expand: true, file_info: {mode: 0755}}
  - {src: "${DIST}/${ARCH}/kvctl", dst: /usr/bin/kvctl, expand: true, file_info: {mode: 0755}}
  - {src: packaging/kvd-backup, dst: /usr/libexec/kvd-backup, file_info: {mode: 0755}}
  - {src: packaging/kvd-restart, dst: /usr/libexec/kvd-restart, file_info: {mode: 0755}}

  - {src: systemd/kvd.service, dst: /usr/lib/systemd/system/kvd.service, file_info: {mode: 0644}}
  - {src: systemd/kvd@.service, dst: /usr/lib/systemd/system/kvd@.service, file_info: {mode: 0644}}
  - {src: systemd/kvd.socket, dst: /usr/lib/systemd/system/kvd.socket, file_info: {mode: 0644}}
  - {src: systemd/kvd-peer.socket, dst: /usr/lib/systemd/system/kvd-peer.socket, file_info: {mode: 0644}}
  - {src: systemd/kvd@.socket, dst: /usr/lib/systemd/system/kvd@.socket, file_info: {mode: 0644}}
  - {src: systemd/kvd-peer@.socket, dst: /usr/lib/systemd/system/kvd-peer@.socket, file_info: {mode: 0644}}
  - {src: systemd/kvd-sockets.service, dst: /usr/lib/systemd/system/kvd-sockets.service, file_info: {mode: 0644}}
  - {src: systemd/kvd-sockets@.service, dst: /usr/lib/systemd/system/kvd-sockets@.service, file_info: {mode: 0644}}
  - {src: systemd/kvd-restart.socket, dst: /usr/lib/systemd/system/kvd-restart.socket, file_info: {mode: 0644}}
  - {src: systemd/kvd-restart@.service, dst: /usr/lib/systemd/system/kvd-restart@.service, file_info: {mode: 0644}}
  - {src: systemd/kvd-backup.service, dst: /usr/lib/systemd/system/kvd-backup.service, file_info: {mode: 0644}}
  - {src: systemd/kvd-backup.timer, dst: /usr/lib/systemd/system/kvd-backup.timer, file_info: {mode: 0644}}
  - {src: systemd/kvd-backup@.service, dst: /usr/lib/systemd/system/kvd-backup@.service, file_info: {mode: 0644}}
  - {src: systemd/kvd-backup@.timer, dst: /usr/lib/systemd/system/kvd-backup@.timer, file_info: {mode: 0644}}
  - {src: systemd/kvd-renew@.service, dst: /usr/lib/systemd/system/kvd-renew@.service, file_info: {mode: 0644}}
  - {src: systemd/kvd-renew@.timer, dst: /usr/lib/systemd/system/kvd-renew@.timer, file_info: {mode: 0644}}
  - {src: systemd/kvd-renew-reload@.service, dst: /usr/lib/systemd/system/kvd-renew-reload@.service, file_info: {mode: 0644}}
  - {dst: /etc/kvctl, type: dir, file_info: {mode: 0755}}
  - {src: ../../../bin/kvd, dst: /usr/lib/systemd/system-generators/kvd-generator, type: symlink, file_info: {mode: 0777}}
  - {src: systemd/system-preset/80-kvd.preset, dst: /usr/lib/systemd/system-preset/80-kvd.preset, file_info: {mode: 0644}}
  - {src: packaging/needrestart.conf, dst: /etc/needrestart/conf.d/kvd.conf, type: config|noreplace, file_info: {mode: 0644}}
  - {src: systemd/sysusers.d/kvd.conf, dst: /usr/lib/sysusers.d/kvd.conf, file_info: {mode: 0644}}
  - {src: systemd/tmpfiles.d/kvd.conf, dst: /usr/lib/tmpfiles.d/kvd.conf, file_info: {mode: 0644}}
  - {src: systemd/catalog/kvd.catalog, dst: /usr/lib/systemd/catalog/kvd.catalog, file_info: {mode: 0644}}

  - {src: "${DIST}/made/completion/kvd.bash", dst: /usr/share/bash-completion/completions/kvd, expand: true, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvctl.bash", dst: /usr/share/bash-completion/completions/kvctl, expand: true, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvd.zsh", dst: /usr/share/zsh/vendor-completions/_kvd, expand: true, packager: deb, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvctl.zsh", dst: /usr/share/zsh/vendor-completions/_kvctl, expand: true, packager: deb, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvd.zsh", dst: /usr/share/zsh/site-functions/_kvd, expand: true, packager: rpm, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvctl.zsh", dst: /usr/share/zsh/site-functions/_kvctl, expand: true, packager: rpm, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvd.fish", dst: /usr/share/fish/vendor_completions.d/kvd.fish, expand: true, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvctl.fish", dst: /usr/share/fish/vendor_completions.d/kvctl.fish, expand: true, file_info: {mode: 0644}}

  - {src: packaging/prometheus/kvd.rules.yml, dst: /usr/share/kvd/prometheus/kvd.rules.yml, file_info: {mode: 0644}}
  - {src: packaging/grafana/kvd.json, dst: /usr/share/kvd/grafana/kvd.json, file_info: {mode: 0644}}

  # In the deb, packaging/deb/postinst copies this to /etc/kvd/kvd.toml.
  - {src: etc/kvd.toml, dst: /usr/share/kvd/kvd.toml, file_info: {mode: 0644}}
  # Instance names that kvd@.service does not allow.
  - {dst: /usr/share/kvd/reserved/member, type: dir, file_info: {mode: 0755}}
  - {dst: /usr/share/kvd/reserved/proxy, type: dir, file_info: {mode: 0755}}

  # rpm removes only the directories that a package owns. Directories of optional
  # software are co-owned with its packages.
  - {dst: /usr/share/kvd, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/kvd/prometheus, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/kvd/grafana, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/kvd/reserved, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/doc/kvd, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/doc/kvd/docs, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/doc/kvd/examples, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/licenses/kvd, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /etc/needrestart, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /etc/needrestart/conf.d, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/zsh, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/zsh/site-functions, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/fish, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/fish/vendor_completions.d, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/bash-completion, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/bash-completion/completions, type: dir, packager: rpm, file_info: {mode: 0755}}

  # dpkg unpacks these before the group exists, so packaging/deb/postinst sets
  # their group. The rpm creates the group in a pre-install script.
  - {dst: /etc/kvd, type: dir, packager: deb, file_info: {mode: 0750}}
  - {dst: /etc/kvd, type: dir, packager: rpm, file_info: {mode: 0750, group: kvd}}
  - {src: etc/kvd.toml, dst: /etc/kvd/kvd.toml, type: config|noreplace, packager: rpm, file_info: {mode: 0640, group: kvd}}
  - {src: packaging/backup.env, dst: /etc/kvd/backup.env, type: config|noreplace, packager: deb, file_info: {mode: 0640}}
  - {src: packaging/backup.env, dst: /etc/kvd/backup.env, type: config|noreplace, packager: rpm, file_info: {mode: 0640, group: kvd}}

  - {src: "${DIST}/made/README.md", dst: /usr/share/doc/kvd/README.md, packager: deb, expand: true, file_info: {mode: 0644}}
  - {src: etc/examples/*.toml, dst: /usr/share/doc/kvd/examples/, packager: deb, file_info: {mode: 0644}}
  - {src: packaging/copyright, dst: /usr/share/doc/kvd/copyright, packager: deb, file_info: {mode: 0644}}
  - {src: packaging/lintian-overrides, dst: /usr/share/lintian/overrides/kvd, packager: deb, file_info: {mode: 0644}}
  - {src: "${DIST}/made/changelog.Debian.gz", dst: /usr/share/doc/kvd/changelog.Debian.gz, packager: deb, expand: true, file_info: {mode: 0644}}
  - {src: "${DIST}/made/CHANGELOG.md.gz", dst: /usr/share/doc/kvd/changelog.gz, packager: deb, expand: true, file_info: {mode: 0644}}
  - {src: "${DIST}/made/THIRD-PARTY.gz", dst: /usr/share/doc/kvd/THIRD-PARTY.gz, packager: deb, expand: true, file_info: {mode: 0644}}

  - {src: "${DIST}/made/README.md", dst: /usr/share/doc/kvd/README.md, type: doc, packager: rpm, expand: true, file_info: {mode: 0644}}
  - {src: CHANGELOG.md, dst: /usr/share/doc/kvd/CHANGELOG.md, type: doc, packager: rpm, file_info: {mode: 0644}}
  - {src: LICENSE, dst: /usr/share/licenses/kvd/LICENSE, type: license, packager: rpm, file_info: {mode: 0644}}
  - {src: "${DIST}/made/THIRD-PARTY.gz", dst: /usr/share/licenses/kvd/THIRD-PARTY.gz, type: license, packager: rpm, expand: true, file_info: {mode: 0644}}
