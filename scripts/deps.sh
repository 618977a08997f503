#!/usr/bin/env bash
# Installs the Debian or Ubuntu packages that the targets of the Makefile need:
#
#   scripts/deps.sh GROUP…    the packages of some groups below
#   scripts/deps.sh           those of all groups
#
# Without root it installs no package, and lists those that are missing. That is no error for the
# group test: `make test` skips the tests whose program is missing (package tests/fixtures/need).
set -euo pipefail
cd "$(dirname "$0")/.."

# For each group: a command or a file, and the package that has it.
declare -A groups=(
  [c]='gcc:gcc /usr/include/stdlib.h:libc6-dev'
  [cards]='softhsm2-util:softhsm2'
  [model]='spin:spin tcc:tcc'
  [alerts]='prometheus:prometheus'
  [balancer]='/usr/sbin/haproxy:haproxy'
  [web]='chromium:chromium node:nodejs npm:npm'
  [network]='ip:iproute2'
  [test]='curl:curl fish:fish openssl:openssl swtpm:swtpm zsh:zsh'
  [chaos]='iptables:iptables strace:strace'
  [syslog]='/usr/sbin/rsyslogd:rsyslog /usr/lib/*/rsyslog/lmnsd_ossl.so:rsyslog-openssl'
  [conformance]='curl:curl git:git jq:jq node:nodejs npm:npm openssl:openssl'
  [peers]='node:nodejs npm:npm /usr/lib/python3/dist-packages/hvac:python3-hvac'
  [kmip]='ceph-mon:ceph-mon ceph-osd:ceph-osd pykmip-server:python3-pykmip radosgw:radosgw'
  [package]='crun:crun git:git mmdebstrap:mmdebstrap podman:podman ps:procps systemd-nspawn:systemd-container'
  [pkcs11]='curl:curl javac:default-jdk-headless /usr/sbin/nginx:nginx-light openssl:openssl /usr/lib/*/engines-3/pkcs11.so:libengine-pkcs11-openssl
    /usr/lib/python3/dist-packages/PyKCS11:python3-pykcs11
    p11tool:gnutls-bin pkcs11-tool:opensc ssh:openssh-client /usr/sbin/sshd:openssh-server'
  [releases]='git:git make:make pkcs11-tool:opensc softhsm2-util:softhsm2'
  [s3]=' ' # Debian has no SeaweedFS: see below
  [install]='git:git groff:groff-base make:make man:man-db'
)
wanted=("$@")
[ $# -gt 0 ] || wanted=("${!groups[@]}")
[ "$*" != test ] || wanted+=(c cards model network s3 syslog)

missing=()
for group in "${wanted[@]}"; do
  read -rd '' -a pairs <<<"${groups[$group]:?is not a group}" || true # read ends with the text
  for pair in "${pairs[@]}"; do
    command -v "${pair%%:*}" >/dev/null || compgen -G "${pair%%:*}" | grep -q ^/ || [[ " ${missing[*]} " == *" ${pair##*:} "* ]] || missing+=("${pair##*:}")
  done
done

install_packages() {
  export DEBIAN_FRONTEND=noninteractive
  # These packages would start servers, now and at each boot. The tests need only the programs, so
  # mask their units.
  for pair in prometheus:prometheus.service nginx-light:nginx.service openssh-server:ssh.service openssh-server:ssh.socket rsyslog:rsyslog.service \
    haproxy:haproxy.service ceph-mon:ceph{.target,-crash.service,-mon.target,-mon.service} ceph-osd:ceph-osd.target radosgw:{ceph-radosgw.target,radosgw.service}; do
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
}

if [ ${#missing[@]} -gt 0 ]; then
  if [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; then
    install_packages
  else
    printf 'deps: some programs are missing. On Debian or Ubuntu: sudo apt-get install %s\n' "${missing[*]}" >&2
    [[ "$*" = test && " ${missing[*]} " != *' gcc '* ]] || exit 1 # the tests are built with C code
    echo 'deps: the tests that need them are skipped' >&2
  fi
fi

# Playwright and axe for the tests of the web pages, and the clients for Node.js. npm writes
# node_modules/.package-lock.json.
for group in web conformance peers; do
  dir=tests/$group
  if [[ " ${wanted[*]} " == *" $group "* ]] && command -v npm >/dev/null && ! [ $dir/node_modules/.package-lock.json -nt $dir/package-lock.json ]; then
    npm ci --prefix $dir --silent || {
      echo "deps: \`npm ci --prefix $dir\` has failed: is its registry reachable?" >&2
      exit 1
    }
  fi
done

# from_conda GROUP DIRECTORY PROGRAM PACKAGE… installs packages that Debian lacks into
# bin/DIRECTORY, where need.Installed (tests/fixtures/need) finds them.
from_conda() {
  local group=$1 prefix=$PWD/bin/$2 program=$3
  shift 3
  if [[ " ${wanted[*]} " != *" $group "* ]] || command -v "$program" >/dev/null || [ -x "$prefix/bin/$program" ]; then
    return
  elif ! command -v micromamba >/dev/null; then
    echo "deps: some tests need $program ($*): put it on PATH, or install micromamba, which then gets it from conda-forge" >&2
  elif ! micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$@"; then
    echo "deps: micromamba cannot install $*, which some tests need: is conda-forge reachable?" >&2
  fi
}
from_conda s3 s3 weed seaweedfs
from_conda conformance kubernetes kube-apiserver kubernetes-server etcd
# The tests are for these versions, so a program on PATH does not count.
from_conda peers peers ../bin/tofu vault=2.0.1 go-sops opentofu terraform-provider-vault=5.9.0

oldest=$(awk '$1 == "go" { print $2 }' go.mod)
if ! command -v go >/dev/null; then
  printf 'deps: Go is missing: install Go %s or later from https://go.dev/dl/\n' "$oldest" >&2
  exit 1
fi
# Go 1.21 and later download the toolchain that go.mod asks for, unless GOTOOLCHAIN=local is set.
if ! found=$(go version 2>&1) || ! go list -m >/dev/null 2>&1; then
  printf 'deps: this version of Go cannot build Tumbler (%s): install Go %s or later from https://go.dev/dl/\n' "$found" "$oldest" >&2
  exit 1
fi
