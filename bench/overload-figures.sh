#!/usr/bin/env bash
# Replaces the overload table of a page with the output of `drill overload`:
#   bench/overload-figures.sh REPORT PAGE COMMIT
set -euo pipefail

text=$(
  sed '/^<!-- overload-drill/q' "$2"
  printf '\nCommit %s:\n\n' "$3"
  sed -n 's/^| ddd /| 3 detcd /; s/^| eee /| 3 etcd /; s/^| d /| 1 detcd /; s/^| e /| 1 etcd /; /^|/p' "$1"
  echo
  sed -n '/^<!-- end of overload-drill/,$p' "$2"
)
printf '%s\n' "$text" >"$2"
