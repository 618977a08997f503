# The Debian package with the program that loads PKCS #11 libraries. It is a package of its own, so
# that other nodes run no C code. See docs/operate/packages.md.
name: tumbler-cards
version: ${VERSION}
epoch: 1
arch: ${ARCH}
section: admin
maintainer: The Tumbler authors
license: Apache-2.0
description: |-
  smart cards and PKCS #11 keystores for the key management service Tumbler
  With this package the command tumbler can load PKCS #11 libraries. Install it
  on workstations that use smart cards, and on nodes that use PKCS #11 keystores.
depends:
  - libc6 (>= 2.34)
  - tumbler (= 1:${PACKAGE_VERSION})
umask: 0o022

contents:
  - {src: bin/tumbler-cards, dst: /usr/bin/tumbler-cards, file_info: {mode: 0755}}
  - {src: tumbler-cards, dst: /usr/bin/tumbler, type: symlink}
  - {src: tumbler.1.gz, dst: /usr/share/man/man1/tumbler-cards.1.gz, type: symlink}
  - {src: LICENSE, dst: /usr/share/doc/tumbler-cards/copyright, file_info: {mode: 0644}}

scripts:
  preinstall: packaging/cards-preinst
  postinstall: packaging/postinst
  postremove: packaging/cards-postrm
