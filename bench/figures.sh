#!/usr/bin/env bash
# Replaces the figures of a page with the medians of one detcd-bench report, and draws its charts:
#   bench/figures.sh REPORT PAGE COMMIT
# All figures are replaced together, so the page never mixes commits or machines.
set -euo pipefail
report=$1
page=$2
commit=$3
images=$(dirname "$page")/images

if ! grep -q '^| put | [0-9]* | etcd |' "$report"; then
  echo "$page is unchanged, because the run has no puts against etcd. Its figures are in $report." >&2
  exit
fi

# Shared by the programs below. A median is followed by its range in brackets.
cell='function cell(n,  text) { text = $(n + 1); gsub(/^ +| +$/, "", text); if (text ~ /^[0-9.]+ \(/) sub(/ .*/, "", text); return text }
  /^## / { section = substr($0, 4) }'

# Draws one column of the request table as bars: chart COLUMN TITLE
chart() {
  awk -F '|' -v column="$1" "$cell"'
    section == "Figures" && (cell(3) == "detcd" || cell(3) == "etcd") {
      name = cell(1) ", " cell(2) (cell(2) == 1 ? " client" : " clients")
      if (name != names[count]) names[++count] = name
      value[name, cell(3)] = cell(column)
    }
    END { for (row = 1; row <= count; row++) print names[row] "|" value[names[row], "detcd"] "|" value[names[row], "etcd"] }
    ' "$report" | awk -v title="$2" -f "$(dirname "$0")/chart.awk"
}

figures() {
  printf '## Run\n\n- Commit %s\n' "$commit"
  awk -F '|' "$cell"'
    section == "Machine" && /^- / && !/^- detcd:/
    /detcd-bench --detcd/ { sub(/.*ETCD /, ""); sub(/ --out .*/, ""); print "- Options: `" $0 "`" }
    section == "Kubernetes" && /^## / { print "" }
    section == "Kubernetes" { if ($0 == "") gap = "\n"; else { print gap $0; gap = "" } }
    section == "Figures" && /^## / {
      print "\n## Requests\n\n![Requests per second](images/throughput.svg)\n\n![CPU per request](images/cpu.svg)\n"
    }
    section == "Figures" && /^\|/ { row(8) }
    section == "Scenarios" && /^## / { print "\n## Scenarios\n" }
    section == "Scenarios" && /^- /
    section == "Scenarios" && /^\| scenario/ { print "" }
    section == "Scenarios" && /^\|/ && cell(2) !~ /^generator/ && cell(3) != "–" { row(4) }
    function row(columns,  n, line) {
      for (n = 1; n <= columns; n++) line = line "| " cell(n) " "
      print line "|"
    }' "$report"
}

mkdir -p "$images"
chart 4 'Requests per second (more is better)' >"$images/throughput.svg"
chart 8 'Server CPU per request, µs (less is better)' >"$images/cpu.svg"
text=$(sed '/^<!-- Generated/q' "$page")
printf '%s\n\n%s\n' "$text" "$(figures)" >"$page"
