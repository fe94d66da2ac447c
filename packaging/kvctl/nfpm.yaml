# Defines the client package, which is built like the one in ../../nfpm.yaml. Its name does not
# begin with "kvd", because scripts select the server's package with kvd-*.rpm.
name: kvctl
arch: ${ARCH}
platform: linux
version: ${VERSION}
version_schema: semver
release: "1"
section: database
priority: optional
maintainer: The kvd authors <kvd@localhost>
description: |
  command-line client for the kvd key-value store
  kvctl works with kvd and with other servers that implement the etcd v3 API.
  This package also has the timer that renews an application's client
  certificate. The kvd package includes all of it, and the server.
license: Apache-2.0
recommends: [bash-completion]
overrides:
  deb:
    depends: [libc6]
    scripts:
      preinstall: packaging/deb/preinst
      postinstall: packaging/kvctl/postinstall
      postremove: packaging/kvctl/postrm
  rpm:
    conflicts: [kvd]
    scripts:
      postinstall: packaging/kvctl/postinstall
deb:
  fields:
    Source: kvd
rpm:
  buildhost: localhost
  group: Applications/Databases
  summary: Command-line client for the kvd key-value store
contents:
  - {src: "${DIST}/${ARCH}/kvctl", dst: /usr/bin/kvctl, expand: true, file_info: {mode: 0755}}
  - {src: systemd/kvd-renew@.service, dst: /usr/lib/systemd/system/kvd-renew@.service, file_info: {mode: 0644}}
  - {src: systemd/kvd-renew@.timer, dst: /usr/lib/systemd/system/kvd-renew@.timer, file_info: {mode: 0644}}
  - {src: systemd/kvd-renew-reload@.service, dst: /usr/lib/systemd/system/kvd-renew-reload@.service, file_info: {mode: 0644}}
  - {dst: /etc/kvctl, type: dir, file_info: {mode: 0755}}

  - {src: "${DIST}/made/completion/kvctl.bash", dst: /usr/share/bash-completion/completions/kvctl, expand: true, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvctl.zsh", dst: /usr/share/zsh/vendor-completions/_kvctl, expand: true, packager: deb, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvctl.zsh", dst: /usr/share/zsh/site-functions/_kvctl, expand: true, packager: rpm, file_info: {mode: 0644}}
  - {src: "${DIST}/made/completion/kvctl.fish", dst: /usr/share/fish/vendor_completions.d/kvctl.fish, expand: true, file_info: {mode: 0644}}
  - {dst: /usr/share/zsh, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/zsh/site-functions, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/fish, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/fish/vendor_completions.d, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/bash-completion, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {dst: /usr/share/bash-completion/completions, type: dir, packager: rpm, file_info: {mode: 0755}}

  - {src: packaging/kvctl/lintian-overrides, dst: /usr/share/lintian/overrides/kvctl, packager: deb, file_info: {mode: 0644}}
  - {dst: /usr/share/licenses/kvctl, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {src: packaging/copyright, dst: /usr/share/doc/kvctl/copyright, packager: deb, file_info: {mode: 0644}}
  - {src: "${DIST}/made/changelog.Debian.gz", dst: /usr/share/doc/kvctl/changelog.Debian.gz, packager: deb, expand: true, file_info: {mode: 0644}}
  - {src: "${DIST}/made/CHANGELOG.md.gz", dst: /usr/share/doc/kvctl/changelog.gz, packager: deb, expand: true, file_info: {mode: 0644}}
  - {src: "${DIST}/made/THIRD-PARTY.gz", dst: /usr/share/doc/kvctl/THIRD-PARTY.gz, packager: deb, expand: true, file_info: {mode: 0644}}
  - {src: LICENSE, dst: /usr/share/licenses/kvctl/LICENSE, type: license, packager: rpm, file_info: {mode: 0644}}
  - {src: "${DIST}/made/THIRD-PARTY.gz", dst: /usr/share/licenses/kvctl/THIRD-PARTY.gz, type: license, packager: rpm, expand: true, file_info: {mode: 0644}}
