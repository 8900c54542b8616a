# Draws lines of NAME|DETCD|ETCD as pairs of bars in SVG, under the variable `title`.
BEGIN { FS = "|" }

{
  names[NR] = $1; value[NR, "detcd"] = $2; value[NR, "etcd"] = $3
  for (n = 2; n <= 3; n++) if ($n + 0 > largest) largest = $n + 0
}

function bar(row, server, y, colour,  width) {
  width = 330 * value[row, server] / largest
  printf "<rect x=\"250\" y=\"%d\" width=\"%.1f\" height=\"14\" fill=\"%s\"/>", y, width, colour
  printf "<text x=\"%.1f\" y=\"%d\">%s %s</text>\n", 256 + width, y + 11, value[row, server], server
}

END {
  printf "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"680\" height=\"%d\" font-family=\"sans-serif\" font-size=\"12\">\n", 44 + 38 * NR
  print "<rect width=\"100%\" height=\"100%\" fill=\"white\"/>"
  printf "<text x=\"10\" y=\"22\" font-size=\"14\" font-weight=\"bold\">%s</text>\n", title
  for (row = 1; row <= NR; row++) {
    printf "<text x=\"242\" y=\"%d\" text-anchor=\"end\">%s</text>\n", 38 * row + 19, names[row]
    bar(row, "detcd", 38 * row, "#1f6feb")
    bar(row, "etcd", 38 * row + 15, "#a0a7b0")
  }
  print "</svg>"
}
