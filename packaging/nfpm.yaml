# The Debian package. `make deb` builds it with nfpm, and docs/packages.md describes it. Paths start at the root of the repository.
name: tumbler
version: ${VERSION}
arch: ${ARCH}
section: admin
maintainer: The Tumbler authors
license: Apache-2.0
description: |-
  key management service that can replace its master key
  Tumbler keeps encryption keys under a master key, and can replace that master
  key for all keys at once while programs go on using them. This package has the
  program for nodes and workstations. Installing it starts nothing.
depends:
  - passwd # for useradd
recommends:
  - ca-certificates # for webhooks and OpenID providers
umask: 0o022

# No directory with keys or data belongs to the package, so that dpkg never deletes one. postinst and systemd create them.
contents:
  - {src: bin/tumbler, dst: /usr/bin/tumbler, file_info: {mode: 0755}}
  - {src: packaging/tumbler.service, dst: /lib/systemd/system/tumbler.service, file_info: {mode: 0644}}
  - {src: bin/completions/bash, dst: /usr/share/bash-completion/completions/tumbler, file_info: {mode: 0644}}
  - {src: bin/completions/zsh, dst: /usr/share/zsh/vendor-completions/_tumbler, file_info: {mode: 0644}}
  - {src: bin/completions/fish, dst: /usr/share/fish/vendor_completions.d/tumbler.fish, file_info: {mode: 0644}}
  - {src: LICENSE, dst: /usr/share/doc/tumbler/copyright, file_info: {mode: 0644}}
  - {src: "./*.md", dst: /usr/share/doc/tumbler/}
  - {src: docs, dst: /usr/share/doc/tumbler/docs, type: tree}
  - {src: configs, dst: /usr/share/doc/tumbler/configs, type: tree}

scripts:
  postinstall: packaging/postinst
  preremove: packaging/prerm
  postremove: packaging/postrm
