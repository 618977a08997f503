# The Debian package. `make deb` builds it with nfpm, and docs/operate/packages.md describes it.
# Paths start at the root of the repository.
name: tumbler
version: ${VERSION}
# Debian and Ubuntu have another package with this name, at version 4. Without the epoch,
# `apt upgrade` would replace this package with that one.
epoch: 1
arch: ${ARCH}
section: admin
maintainer: The Tumbler authors
license: Apache-2.0
description: |-
  key management service that can replace its master key
  Tumbler keeps encryption keys under a master key, and can replace that master
  key for all keys at once while programs keep using them. This package has the
  program for nodes and workstations. Installing it starts nothing.
depends:
  - passwd # for useradd
recommends:
  - ca-certificates # for webhooks and OpenID providers
umask: 0o022

# No directory with keys or data belongs to the package, so that dpkg never deletes one. postinst
# and systemd create them.
contents:
  - {src: bin/tumbler, dst: /usr/bin/tumbler, file_info: {mode: 0755}}
  - {src: packaging/tumbler.service, dst: /lib/systemd/system/tumbler.service, file_info: {mode: 0644}}
  - {src: bin/share/bash-completion/completions/tumbler, dst: /usr/share/bash-completion/completions/tumbler}
  - {src: bin/share/zsh/site-functions/_tumbler, dst: /usr/share/zsh/vendor-completions/_tumbler}
  - {src: bin/share/fish/vendor_completions.d/tumbler.fish, dst: /usr/share/fish/vendor_completions.d/tumbler.fish}
  - {src: "bin/share/man/man1/*", dst: /usr/share/man/man1/}
  - {src: bin/share/doc/tumbler, dst: /usr/share/doc/tumbler, type: tree}
  - {src: LICENSE, dst: /usr/share/doc/tumbler/copyright, file_info: {mode: 0644}}

scripts:
  postinstall: packaging/postinst
  preremove: packaging/prerm
  postremove: packaging/postrm
