#!/usr/bin/env bash
# Copies what `make all` has built to $DESTDIR$PREFIX, or removes it from there:
#
#   scripts/install.sh install|uninstall
#
# It never touches a node's configuration, keys or data.
set -euo pipefail
shopt -s nullglob
cd "$(dirname "$0")/.."
umask 022

prefix=${PREFIX/#\~\//$HOME/} # not every shell expands the ~ in PREFIX=~/.local
if [[ $prefix != /* ]]; then
  echo "install: PREFIX must be an absolute path, such as /usr/local or $HOME/.local, and is '$prefix'" >&2
  exit 2
fi
to=${DESTDIR:-}${prefix%/}

# The list of what is installed. With it an upgrade also removes the files that the new release does
# not have.
list=share/doc/tumbler/installed-files

# put MODE FILE PLACE installs a file under a new name, and then renames it. So the file is always
# complete, and a program that runs keeps the old one.
put() {
  install -D -m "$1" "$2" "$to/$3.new"
  mv -f "$to/$3.new" "$to/$3"
  echo "$3"
}

put_all() {
  put 755 bin/tumbler bin/tumbler
  if [ -n "${CARDS:-}" ]; then
    put 755 bin/tumbler-cards bin/tumbler-cards
    put 644 bin/share/man/man1/tumbler.1.gz share/man/man1/tumbler-cards.1.gz
    put 644 bin/libtumbler-pkcs11.so lib/libtumbler-pkcs11.so
  fi
  (cd bin && find share -type f) | while read -r file; do put 644 "bin/$file" "$file"; done
}

# remove reads places, and removes their files and the directories of documents that are then empty.
remove() {
  while read -r place; do rm -f -- "$to/$place"; done
  [ ! -d "$to/share/doc/tumbler" ] || find "$to/share/doc/tumbler" -depth -type d -empty -delete
}

case ${1:-} in
  install)
    if ! [ -x bin/tumbler ] || ! [ -d bin/share ]; then
      echo 'install: nothing is built: run `make all` first, without sudo, as a user who has Go' >&2
      exit 1
    fi
    if [ -n "${CARDS:-}" ] && ! [[ -f bin/libtumbler-pkcs11.so && $(bin/tumbler-cards version 2>&1 | head -1 | cut -d' ' -f2) = $(bin/tumbler version | head -1 | cut -d' ' -f2) ]]; then
      echo 'install: tumbler-cards and the PKCS #11 module of this version are not built: run `make all`, or `make install CARDS=` without them' >&2
      exit 1
    fi
    if ! mkdir -p "$to/share/doc/tumbler" "$to/bin" 2>/dev/null || ! [ -w "$to/bin" ]; then
      echo "install: cannot write to $to: run \`make all\` and \`sudo make install\`, or \`make install PREFIX=~/.local\`" >&2
      exit 1
    fi
    before=$(cat "$to/$list" 2>/dev/null || true)
    put_all | sort >"$to/$list.new"
    mv -f "$to/$list.new" "$to/$list"
    # Without a compiler an earlier tumbler-cards stays: a node may run it.
    comm -23 <(sort <<<"$before") <(sort "$to/$list") | { grep ^share/ || true; } | remove
    echo "Installed $("$to/bin/tumbler" version) in $to. Next: \`tumbler dev up\`, or $prefix/share/doc/tumbler/docs/operate/install.md"
    [ -n "${CARDS:-}" ] || echo 'tumbler-cards (for smart cards) and the PKCS #11 module were not built or replaced: they need gcc, and no CARDS=.'
    ;;
  uninstall)
    if ! [ -e "$to/$list" ]; then
      echo "uninstall: \`make install\` has put nothing into $to: give the same PREFIX as then" >&2
      exit 1
    fi
    printf '%s\n' "$(cat "$to/$list")" bin/tumbler-cards lib/libtumbler-pkcs11.so "$list" | remove
    echo "Removed Tumbler from $to. No configuration, key or data was deleted."
    ;;
  *) echo 'usage: scripts/install.sh install|uninstall' >&2 && exit 2 ;;
esac
