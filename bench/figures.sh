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
  awk -F '|' -v column="$1" -v title="$2" "$cell"'
    section == "Figures" && (cell(3) == "detcd" || cell(3) == "etcd") {
      name = cell(1) ", " cell(2) (cell(2) == 1 ? " client" : " clients")
      if (name != names[count]) names[++count] = name
      value[name, cell(3)] = cell(column)
      if (cell(column) + 0 > largest) largest = cell(column) + 0
    }
    function bar(name, server, y, colour,  width) {
      width = 330 * value[name, server] / largest
      printf "<rect x=\"250\" y=\"%d\" width=\"%.1f\" height=\"14\" fill=\"%s\"/>", y, width, colour
      printf "<text x=\"%.1f\" y=\"%d\">%s %s</text>\n", 256 + width, y + 11, value[name, server], server
    }
    END {
      printf "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"680\" height=\"%d\" font-family=\"sans-serif\" font-size=\"12\">\n", 44 + 38 * count
      print "<rect width=\"100%\" height=\"100%\" fill=\"white\"/>"
      printf "<text x=\"10\" y=\"22\" font-size=\"14\" font-weight=\"bold\">%s</text>\n", title
      for (row = 1; row <= count; row++) {
        printf "<text x=\"242\" y=\"%d\" text-anchor=\"end\">%s</text>\n", 38 * row + 19, names[row]
        bar(names[row], "detcd", 38 * row, "#1f6feb")
        bar(names[row], "etcd", 38 * row + 15, "#a0a7b0")
      }
      print "</svg>"
    }' "$report"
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
