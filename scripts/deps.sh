#!/usr/bin/env bash
# Installs the Debian or Ubuntu packages that the build and the tests need. Without root it only lists those that are missing.
set -euo pipefail

# A command, and the package of Debian and Ubuntu that has it
needed=(chromium:chromium curl:curl fish:fish gcc:gcc git:git ip:iproute2 iptables:iptables jq:jq make:make node:nodejs npm:npm prometheus:prometheus ps:procps softhsm2-util:softhsm2 spin:spin strace:strace tcc:tcc zsh:zsh)
# For `make test-package`
needed+=(crun:crun mmdebstrap:mmdebstrap podman:podman systemd-nspawn:systemd-container)
# For `make pkcs11`
needed+=(javac:default-jdk-headless /usr/sbin/nginx:nginx-light openssl:openssl p11tool:gnutls-bin pkcs11-tool:opensc ssh:openssh-client /usr/sbin/sshd:openssh-server)

missing=()
for pair in "${needed[@]}"; do
  command -v "${pair%%:*}" >/dev/null || missing+=("${pair##*:}")
done
openssl engine pkcs11 >/dev/null 2>&1 || missing+=(libengine-pkcs11-openssl)
# The race detector needs the headers of the C library.
if command -v gcc >/dev/null && ! echo 'int main(void) { return 0; }' | gcc -include stdlib.h -x c -o /dev/null - 2>/dev/null; then
  missing+=(libc6-dev)
fi
case " ${missing[*]-} " in *' gcc '*) missing+=(libc6-dev) ;; esac

if [ ${#missing[@]} -gt 0 ]; then
  if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null; then
    printf 'deps: these packages are missing: %s\ndeps: install them, or run `make deps` as root on Debian or Ubuntu\n' "${missing[*]}" >&2
    exit 1
  fi
  export DEBIAN_FRONTEND=noninteractive
  # These packages would start servers, now and at each boot. The tests need only the programs, so mask their units.
  for pair in prometheus:prometheus.service nginx-light:nginx.service openssh-server:ssh.service openssh-server:ssh.socket; do
    case " ${missing[*]} " in *" ${pair%%:*} "*) mkdir -p /etc/systemd/system && ln -sf /dev/null "/etc/systemd/system/${pair##*:}" ;; esac
  done
  # Without systemd, only this file keeps a package from starting its server.
  if ! [ -e /usr/sbin/policy-rc.d ]; then
    trap 'rm -f /usr/sbin/policy-rc.d' EXIT
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
    chmod +x /usr/sbin/policy-rc.d
  fi
  apt-get update -qq
  apt-get install -y -qq --no-install-recommends "${missing[@]}"
fi

# Playwright and axe for the tests of the web pages, and the published Node.js client. npm writes node_modules/.package-lock.json.
for dir in tests/web tests/conformance; do
  if ! [ $dir/node_modules/.package-lock.json -nt $dir/package-lock.json ]; then
    npm ci --prefix $dir --silent
  fi
done

wanted=$(awk '$1 == "go" { print $2 }' go.mod)
if ! command -v go >/dev/null; then
  printf 'deps: Go is missing: install Go %s or later from https://go.dev/dl/\n' "$wanted" >&2
  exit 1
fi
# Go 1.21 and later download the toolchain that go.mod asks for, unless GOTOOLCHAIN=local is set.
if ! found=$(go version 2>&1) || ! go list -m >/dev/null 2>&1; then
  printf 'deps: this version of Go cannot build Tumbler (%s): install Go %s or later from https://go.dev/dl/\n' "$found" "$wanted" >&2
  exit 1
fi
