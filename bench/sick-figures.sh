#!/usr/bin/env bash
# Replaces the sick member tables of a page with the output of `drill sick`, and draws their chart:
#   bench/sick-figures.sh REPORT PAGE COMMIT
set -euo pipefail
report=$1
page=$2
commit=$3

# shellcheck disable=SC2016
parse='BEGIN { FS = " *[|] *" }
  $2 ~ /^[de]+$/ {
    name = $3 == "none" ? $3 : $3 ", " $4
    if (!(name in seen)) { seen[name]; names[++count] = name }
    for (n = 5; n <= 8; n++) { split($n, words, " "); value[$2, name, n] = words[1] }
  }'

# table TITLE DETCD_CLUSTER ETCD_CLUSTER
table() {
  printf '\n| %s | Succeeded, %% | etcd | p99, ms | etcd | Watch lag, ms | etcd | Leases lost | etcd |\n' "$1"
  echo '|---|--:|--:|--:|--:|--:|--:|--:|--:|'
  awk -v detcd="$2" -v etcd="$3" "$parse"'
    END {
      for (row = 1; row <= count; row++) {
        printf "| %s |", names[row]
        for (n = 5; n <= 8; n++) printf " %s | %s |", value[detcd, names[row], n], value[etcd, names[row], n]
        print ""
      }
    }' "$report"
}

awk "$parse"'
  END { for (row = 1; row <= count; row++) print names[row] "|" value["ddd", names[row], 6] "|" value["eee", names[row], 6] }' "$report" |
  awk -v title='p99 latency with one sick member of three, ms (the deadline is 2000)' -f "$(dirname "$0")/chart.awk" \
    >"$(dirname "$page")/images/sick.svg"

text=$(
  sed '/^<!-- sick-drill/q' "$page"
  printf '\nCommit %s:\n' "$commit"
  table 'Three members' ddd eee
  table 'Five members' ddddd eeeee
  echo
  sed -n '/^<!-- end of sick-drill/,$p' "$page"
)
printf '%s\n' "$text" >"$page"
