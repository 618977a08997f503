#!/usr/bin/env bash
# Checks that `make leak-test` can find keys. With SEALING=off the program encrypts and erases
# nothing, and the test must find keys in every place that it searches.
set -euo pipefail

report=$(mktemp)
trap 'rm -f "$report"' EXIT
if make leak-test SEALING=off >"$report" 2>&1; then
  cat "$report"
  echo "leak-proof: the leak test passes although nothing is encrypted" >&2
  exit 1
fi
places=24
if [ "$(grep -c ' bytes searched .* found [1-9]' "$report")" -ne "$places" ] || grep -q ' bytes searched .* found 0$' "$report"; then
  cat "$report"
  echo "leak-proof: nothing is encrypted, but the search did not find keys in all $places places" >&2
  exit 1
fi
grep ' bytes searched ' "$report"
echo "leak-proof: if nothing is encrypted, the search finds keys in all $places places"
