#!/usr/bin/env bash
# Runs every fuzz test of the module for DURATION, by default 10s: scripts/fuzz.sh [DURATION]
set -euo pipefail
duration=${1:-10s}
go list -tags hashicorpmetrics,pebblegozstd -f '{{if or .TestGoFiles .XTestGoFiles}}{{.Dir}}{{end}}' ./... | while read -r dir; do
  # grep finds the names of the fuzz tests. `go test -list` would compile every package.
  { grep -hoE '^func Fuzz[A-Za-z0-9_]*' "$dir"/*_test.go || true; } | sed 's/^func //' | sort -u | while read -r name; do
    printf '%s %s\n' "${dir#"$PWD"/}" "$name"
    go test -tags hashicorpmetrics,pebblegozstd -run '^$' -fuzz "^$name\$" -fuzztime "$duration" "$dir" </dev/null
  done
done
