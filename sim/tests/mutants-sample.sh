#!/usr/bin/env bash
# Searches for a few mutants of each kind, chosen by a seed: mutants-sample.sh SEED SIMULATOR...
# Mutants that can need over 20 runs on the scoreboard are left to `make campaign`.
set -euo pipefail
seed=$1
shift
slow=$(awk -F '|' '{ sub(/.* to /, "", $4) } $4 + 0 > 20 { gsub(/[ `]/, "", $2); print $2 }' docs/internals/scoreboard.md)
for sample in engine:4 cluster:2 users:1 services:1 auto:1; do
  kind=${sample%:*}
  mutants=$("$@" --kind "$kind" --list-mutants | grep -vxF "$slow" | while read -r mutant; do
    echo "$(sha256sum <<<"$seed $mutant") $mutant"
  done | sort | awk -v count="${sample#*:}" 'NR <= count { print $NF }')
  for mutant in $mutants; do
    "$@" --kind "$kind" --mutant "$mutant" --count 600 --searches 1 --scoreboard /dev/null
  done
done
