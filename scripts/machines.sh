#!/usr/bin/env bash
# Runs bare Debian machines on this one, to try an installation by hand or in a test. Each machine
# is a container with a file system of its own and with systemd as its first process. The machines
# of one group share a private network, know each other by name, and reach nothing else. Root in a
# machine is trusted: the containers protect against mistakes, not against attacks.
set -euo pipefail

usage() {
  cat >&2 <<'TEXT'
Usage, as root on Debian: scripts/machines.sh COMMAND GROUP …

  up GROUP [HOST…]            start machines, and create those that are new. Default: workstation node-1 node-2 node-3
  run GROUP HOST [COMMAND…]   run a command as root in /root. A single argument is a line for bash. No argument: a shell
  copy GROUP FROM… TO         copy files or directories, like scp -r. HOST:PATH is on a machine, PATH on this one
  kill GROUP HOST             end all processes of a machine at once. It keeps its disk, and `up` starts it again
  wipe GROUP HOST             replace a machine with a bare one that has the same name and address
  down GROUP                  end all machines of the group, and delete them

The disks are in $MACHINES_DIR (default: bin/.machines).
TEXT
  exit 2
}

fail() {
  echo "machines: $*" >&2
  exit 1
}

self=$(realpath "$0")
top=$(realpath -m "${MACHINES_DIR:-$(dirname "$self")/../bin/.machines}")

# What a machine has besides Debian's required packages: systemd, some tools for people, and a smart
# card in software.
packages=systemd-sysv,dbus,bash-completion,curl,iproute2,jq,less,nano,openssl,procps,softhsm2,sudo
base=$top/base.$(cat /etc/debian_version - <<<"$packages" | cksum | cut -d ' ' -f 1)

# make_base installs Debian once, from the source and in the release that this machine uses. The
# disk of each machine is an overlay on it.
make_base() (
  exec 9>"$top/base.lock"
  flock 9
  [ ! -d "$base" ] || return 0
  release=$(. /etc/os-release && echo "$VERSION_CODENAME")
  source=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' "Codename: $release" 'Component: main' 'Created-By: Packages' | sed -n 1p)
  [ -n "$source" ] || fail "apt knows no source of Debian $release: run \`apt-get update\` on a machine with Debian"
  echo "machines: installing Debian $release into $base" >&2
  rm -rf --one-file-system "$base.new"
  apt-config dump | sed -nE '/^Acquire::(https?::Proxy|Check-)/p' >"$top/apt.conf"
  unshare --mount mmdebstrap --quiet --variant=minbase --include="$packages" --aptopt="$top/apt.conf" "$release" "$base.new" "deb $source $release main"
  : >"$base.new/etc/resolv.conf"
  mv "$base.new" "$base"
)

# id_of HOST prints the name of a machine's network namespace and of its control group. The switch
# of a group has the name ".switch".
id_of() { echo "tumbler.$group.$(cksum <<<"$top" | cut -d ' ' -f 1).${1#.}"; }

cgroup_of() { echo "$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)/$(id_of "$1")"; }

has_processes() { grep -qsx 'populated 1' "$(cgroup_of "$1")/cgroup.events"; }

exists() { grep -qsx "[0-9.]* $1" "$dir/hosts"; }

must_exist() { exists "$1" || fail "group $group has no machine $1: create it with \`$0 up $group $1\`"; }

# create HOST gives a machine an address, and connects it to the switch.
create() {
  local switch net number
  switch=$(id_of .switch) net=$(id_of "$1")
  if ! exists "$1"; then
    echo "192.0.2.$((10 + $(wc -l <"$dir/hosts"))) $1" >>"$dir/hosts"
  fi
  number=$(awk -v host="$1" '$2 == host { sub(/.*\./, "", $1); print $1 }' "$dir/hosts")
  if [ ! -e "/run/netns/$switch" ]; then
    ip netns add "$switch"
    ip -n "$switch" link add switch up type bridge
  fi
  if [ ! -e "/run/netns/$net" ]; then
    ip netns add "$net"
    ip -n "$switch" link add "port$number" up master switch type veth peer name eth0 netns "$net"
    ip -n "$net" address add "192.0.2.$number/24" dev eth0
    ip -n "$net" link set eth0 up
    ip -n "$net" link set lo up
  fi
  if [ ! -d "$dir/$1.machine" ]; then
    (umask 022 && mkdir -p "$dir/$1.machine"/{disk/etc,work,root})
    echo "$1" >"$dir/$1.machine/disk/etc/hostname"
    tr -d - </proc/sys/kernel/random/uuid >"$dir/$1.machine/disk/etc/machine-id"
  fi
}

# boot HOST runs a machine until it is switched off. It needs a mount namespace of its own, so that
# its mounts end with it.
boot() {
  local cgroup status=133 # the status of systemd-nspawn after `reboot`
  cgroup=$(cgroup_of "$1")
  mkdir -p "$cgroup/supervisor" /run/systemd/nspawn
  cd "$dir/$1.machine"
  mount -t overlay overlay -o "lowerdir=$base,upperdir=disk,workdir=work" root
  mount -t tmpfs tmpfs /run/systemd/nspawn
  # The machine sees only version 2 of control groups, and only its own group, whatever this machine
  # uses.
  echo $$ >"$cgroup/supervisor/cgroup.procs"
  mount --bind "$(dirname "$cgroup")" /sys/fs/cgroup
  cgroup=/sys/fs/cgroup/$(id_of "$1")
  for ((boots = 1; status == 133; boots++)); do
    mkdir "$cgroup/boot-$boots"
    status=0
    (
      echo $BASHPID >"$cgroup/boot-$boots/cgroup.procs"
      SYSTEMD_NSPAWN_LOCK=0 exec systemd-nspawn --boot --directory=root --machine="$1" --register=no --keep-unit --console=read-only \
        --network-namespace-path="/run/netns/$(id_of "$1")" --bind-ro="$dir/hosts:/etc/hosts" --resolv-conf=off --timezone=off --link-journal=no \
        --capability=CAP_IPC_LOCK --rlimit="NOFILE=1024:$(ulimit -Hn)" --rlimit="MEMLOCK=$(prlimit --memlock --noheadings --raw --output HARD | sed s/unlimited/infinity/)"
    ) || status=$?
  done
}

# init_of HOST prints the number of a machine's first process, or nothing if the machine does not
# run.
init_of() { cat "$(cgroup_of "$1")"/boot-*/payload/init.scope/cgroup.procs 2>/dev/null | sed -n 1p || true; }

run() {
  local host=$1 init
  shift
  init=$(init_of "$host")
  [ -n "$init" ] || fail "$host does not run: start it with \`$0 up $group $host\`"
  case $# in
    0) set -- bash -l ;;
    1) set -- bash -lc "$1" ;;
  esac
  # Without these capabilities a command cannot change the clock or the kernel, which all machines
  # share with this one.
  nsenter --target "$init" --all setpriv --bounding-set=-sys_time,-sys_module,-sys_rawio \
    env -i -C /root HOME=/root USER=root LANG=C.UTF-8 TERM="${TERM:-dumb}" PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin "$@"
}

up() {
  local host state deadline
  [ $# -gt 0 ] || set -- workstation node-1 node-2 node-3
  umask 022
  mkdir -p "$dir"
  chmod 700 "$top" # the disks have programs that run as root for every user
  make_base
  [ -e "$dir/hosts" ] || echo '127.0.0.1 localhost' >"$dir/hosts"
  for host; do
    [[ $host =~ ^[a-z][a-z0-9.-]*$ && $host != switch && $host != localhost ]] || fail "$host cannot be the name of a machine"
    create "$host"
    if ! has_processes "$host"; then
      kill_machine "$host" # removes the control groups of a machine that was switched off
      setsid --fork unshare --mount "$self" boot "$group" "$host" </dev/null >"$dir/$host.machine/console.log" 2>&1
    fi
  done
  deadline=$((SECONDS + 120))
  for host; do
    until state=$(run "$host" systemctl is-system-running 2>&1 </dev/null) || [ "$state" = degraded ]; do
      [ $SECONDS -lt $deadline ] || fail "$host has not started ($state). Its console shows: $(tail "$dir/$host.machine/console.log")"
      sleep 0.2
    done
  done
}

kill_machine() {
  local cgroup
  cgroup=$(cgroup_of "$1")
  [ -d "$cgroup" ] || return 0
  echo 1 >"$cgroup/cgroup.kill"
  while has_processes "$1"; do sleep 0.05; done
  find "$cgroup" -depth -type d -delete
}

# at PLACE SCRIPT runs a script on the machine of PLACE, which is HOST:PATH or PATH. The script gets
# the path as $1.
at() {
  if [[ $1 == *:* && ${1%%:*} != */* ]]; then
    must_exist "${1%%:*}"
    local path=${1#*:}
    run "${1%%:*}" bash -ec "$2" copy "${path:-.}"
  else
    bash -ec "$2" copy "$1"
  fi
}

copy() {
  local from
  for from in "${@:1:$#-1}"; do
    at "$from" 'tar -c -C "$(dirname -- "$1")" -- "$(basename -- "$1")"' </dev/null |
      at "${!#}" 'files=$(mktemp -d); trap "rm -r $files" EXIT; tar -x --no-same-owner -C $files; find $files -mindepth 1 -maxdepth 1 -print0 | xargs -0 -I {} cp -a -- {} "$1"'
  done
}

down() {
  local host
  [ -d "$dir" ] || return 0
  for host in $(awk 'NR > 1 { print $2 }' "$dir/hosts" 2>/dev/null) .switch; do
    kill_machine "$host"
    [ ! -e "/run/netns/$(id_of "$host")" ] || ip netns delete "$(id_of "$host")"
  done
  rm -rf --one-file-system "$dir"
}

[ $# -ge 2 ] || usage
command=$1 group=$2 dir=$top/$2.group
shift 2
[[ $group =~ ^[A-Za-z0-9_-]+$ ]] || fail "the name of a group has only letters, digits, - and _, and $group has more"
[ "$(id -u)" -eq 0 ] || fail "only root can run machines"
case $command:$# in
  up:*) up "$@" ;;
  run:0 | copy:[01]) usage ;;
  run:*) must_exist "$1" && run "$@" ;;
  copy:*) copy "$@" ;;
  kill:1) must_exist "$1" && kill_machine "$1" ;;
  wipe:1)
    must_exist "$1"
    kill_machine "$1"
    rm -rf --one-file-system "$dir/$1.machine"
    up "$1"
    ;;
  down:0) down ;;
  boot:1) boot "$1" ;;
  *) usage ;;
esac
