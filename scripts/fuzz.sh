#!/usr/bin/env bash
# Runs every fuzz test of the module for DURATION, by default 10s, and names those that failed:
# scripts/fuzz.sh [DURATION]
set -euo pipefail
duration=${1:-10s}
tags=hashicorpmetrics,pebblegozstd
output=$(mktemp)
trap 'rm -f "$output"' EXIT

# By default Go takes up to a minute to shorten each new input, and tries no other meanwhile.
fuzz() {
  go test -tags "$tags" -run '^$' -fuzz "^$2\$" -fuzztime "$duration" -fuzzminimizetime 1s "$1" 2>&1 </dev/null | tee "$output"
}

# Go before 1.27 can report the end of DURATION as a failure: https://go.dev/issue/75804
failed_without_input() {
  grep -qx '    context deadline exceeded' "$output" && ! grep -q 'Failing input' "$output"
}

dirs=$(go list -tags "$tags" -f '{{if or .TestGoFiles .XTestGoFiles}}{{.Dir}}{{end}}' ./...)
failed=()
while read -r dir; do
  # grep finds the names of the fuzz tests. `go test -list` would compile every package.
  while read -r name; do
    test="${dir#"$PWD"/} $name"
    echo "$test"
    fuzz "$dir" "$name" || { failed_without_input && fuzz "$dir" "$name"; } || failed+=("$test")
  done < <(grep -hoE '^func Fuzz[A-Za-z0-9_]*' "$dir"/*_test.go | sed 's/^func //' | sort -u)
done <<<"$dirs"
if ((${#failed[@]} > 0)); then
  printf 'failed: %s\n' "${failed[@]}"
  exit 1
fi
