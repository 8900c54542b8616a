#!/usr/bin/env bash
# Takes the figures of a report of detcd-bench over into the tables of a page, for `make bench`:
#   bench/figures.sh REPORT PAGE COMMIT
# A row is filled if the report has figures of detcd and etcd for it, and else stays as it is; a new row needs only its name. The page names each machine by a letter.
set -euo pipefail
report=$1
page=$2

machine=$(awk '/^## / { here = /Machine$/ } here && /^- / && ++found < 3 { printf "%s%s", comma, substr($0, 3); comma = ", " }' "$report")
# Kernels keep a few MiB more or less for themselves.
if [[ $machine =~ ([0-9]+)\ MiB ]]; then machine=${machine/"${BASH_REMATCH[0]}"/$(((BASH_REMATCH[1] + 512) / 1024)) GiB}; fi
letter=$(awk -v machine="$machine" '/^- Machine [A-Z]: / && substr($0, 14) == machine "." { print substr($3, 1, 1) }' "$page")
if [ -z "$letter" ]; then
  echo "$page stays as it is: it has no line \"- Machine X: $machine.\" The figures of this run are in $report." >&2
  exit
fi

new=$(mktemp)
trap 'rm -f "$new"' EXIT
awk -F '|' -v commit="$3 $letter" '
  function cell(n,  text) { text = $n; gsub(/^ +| +$/, "", text); return text }
  # Of a figure the median, without the range behind it.
  function take(name, figure, server, n,  text) {
    text = cell(n)
    sub(/ \(.*/, "", text)
    if (text ~ /[0-9]/) { value[name, figure, server] = text; measured[name] = 1 }
  }
  # All loads have the same four figures, whatever they ask for.
  function common(figure) {
    if (figure ~ /\/s$/) return "requests/s"
    if (figure ~ /^CPU/) return "CPU µs"
    sub(/^put to event /, "", figure)
    return figure
  }
  function compared(name, figure,  text) {
    if (!((name, figure, "detcd") in value && (name, figure, "etcd") in value)) return "–"
    text = value[name, figure, "detcd"] " / " value[name, figure, "etcd"]
    return (name, figure, "floor") in value ? text " / " value[name, figure, "floor"] : text
  }

  # The first line of a table names its columns.
  !/^\|/ { columns = 0 }
  /^\|/ && !columns {
    columns = NF - 2
    for (n = 1; n <= columns; n++) column[n] = cell(n + 1)
    if (FNR != NR) print
    next
  }

  # The report: requests have a line for each server, scenes one for each figure.
  FNR == NR && column[3] == "server" {
    name = cell(2) ", " cell(3) (cell(3) == 1 ? " client" : " clients")
    for (n = 4; n <= columns; n++) take(name, common(column[n]), cell(4), n + 1)
  }
  FNR == NR && column[1] == "scene" {
    if (cell(2) != scene) { scene = cell(2); is_load = cell(3) ~ /\/s$/ }
    figure = is_load ? common(cell(3)) : cell(3)
    take(scene, figure, "detcd", 4)
    take(scene, figure, "etcd", 5)
  }
  FNR == NR { next }

  # The page.
  column[columns] == "commit" && /^\|/ {
    name = cell(2)
    row = "| " name " |"
    has_figures = 0
    for (n = 2; n < columns; n++) {
      if (column[n] == "figure") text = figure = cell(n + 1)
      else if (column[n] == "detcd / etcd") text = compared(name, figure)
      else text = compared(name, column[n])
      has_figures = has_figures || text ~ / \/ [0-9]/
      row = row " " text " |"
    }
    shown[name] = 1
    if (has_figures) { print row " " commit " |"; next }
  }
  { print }
  END { for (name in measured) if (!(name in shown)) print "no row of " FILENAME " is named " name > "/dev/stderr" }
' "$report" "$page" > "$new"
cat "$new" > "$page"
