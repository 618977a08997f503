# The Debian package of the PKCS #11 module. It is a package of its own, since it needs the C
# library, and the node does not. See docs/operate/packages.md.
name: tumbler-pkcs11
version: ${VERSION}
arch: ${ARCH}
section: libs
maintainer: The Tumbler authors
license: Apache-2.0
description: |-
  PKCS #11 module for the key management service Tumbler
  Applications such as nginx, ssh and Java load this library to use keys that a
  Tumbler cluster keeps. Install it on the machines of the applications.
depends:
  - libc6 (>= 2.34)
umask: 0o022

contents:
  - {src: bin/libtumbler-pkcs11.so, dst: /usr/lib/libtumbler-pkcs11.so, file_info: {mode: 0644}}
  - {src: LICENSE, dst: /usr/share/doc/tumbler-pkcs11/copyright, file_info: {mode: 0644}}
  - {src: "docs/use/pkcs11.md", dst: /usr/share/doc/tumbler-pkcs11/pkcs11.md, file_info: {mode: 0644}}
