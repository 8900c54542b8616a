#!/usr/bin/env bash
# Searches for a few mutants of each kind, chosen by a seed: mutants-sample.sh SEED SIMULATOR...
# It repeats searches of `make mutants SEARCHES=1` that took at most 20 runs. `make campaign` covers the other mutants.
set -euo pipefail
seed=$1
shift
candidates() {
  awk -F '|' -v wanted="$1" '
    match($0, /KIND=[a-z]+/) { kind = substr($0, RSTART + 5, RLENGTH - 5) }
    kind == wanted && $4 ~ /^ [0-9]+ $/ && $4 + 0 <= 20 { gsub(/[ `]/, "", $2); print $2 }' docs/internals/scoreboard.md |
    grep . || { echo "no candidates: run make mutants KIND=$1 SEARCHES=1" >&2 && return 1; }
}
for sample in engine:4 cluster:2 users:1 services:1 auto:1; do
  kind=${sample%:*}
  mutants=$(candidates "$kind" | while read -r mutant; do
    echo "$(sha256sum <<<"$seed $mutant") $mutant"
  done | sort | awk -v count="${sample#*:}" 'NR <= count { print $NF }')
  for mutant in $mutants; do
    "$@" --kind "$kind" --mutant "$mutant" --count 600 --searches 1 --scoreboard /dev/null
  done
done
