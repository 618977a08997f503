#!/usr/bin/env bash
# Prints the version of this source tree, as a semantic version.
#
#   0.2.0                                    the commit has the tag v0.2.0, and no file is changed
#   0.2.0-dev.20261225183000+4098d56c        any other commit: the next release, the time of the commit in UTC, and its hash
#   0.2.0-dev.20261225183000+4098d56c.dirty  the same with changed files
#   0.2.0-dev                                a copy without Git
#
# The next release is the value of Version in node/version.go. With the time, apt knows which of two
# packages is the newer one.
set -euo pipefail
cd "$(dirname "$0")/.."

next=$(sed -n 's/^var Version = "\(.*\)"$/\1/p' node/version.go)
if [ ! -e .git ] || ! commit=$(TZ=UTC git log -1 --no-show-signature --abbrev=8 --date=format-local:%Y%m%d%H%M%S --format=%cd+%h 2>/dev/null); then
  echo "$next"
elif [ -n "$(git --no-optional-locks status --porcelain --untracked-files=no)" ]; then
  echo "$next.$commit.dirty"
elif tag=$(git describe --tags --exact-match --match 'v[0-9]*' 2>/dev/null); then
  echo "${tag#v}"
else
  echo "$next.$commit"
fi
