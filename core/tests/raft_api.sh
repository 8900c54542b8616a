#!/usr/bin/env bash
# Compares the declarations in the Raft library's rustdoc with raft_api.txt. `make check` builds that rustdoc first.
# REWRITE=1 records additions. A changed or removed declaration is never recorded: delete its line to accept the break.
# The HTML is the input because rustdoc's JSON needs a nightly toolchain.
set -euo pipefail
export LC_ALL=C
cd "$(dirname "$0")/../.."
recorded=core/tests/raft_api.txt

# One line per type, method, trait implementation and re-export. A type's line has all its fields or variants, because
# adding one breaks struct literals and matches.
declarations() {
  cd "${CARGO_TARGET_DIR:-target}/doc/detcd_core"
  find ids raft -name '*.html' | while read -r page; do
    tr '\n' ' ' <"$page" |
      sed -E 's/id="(blanket-implementations|aliased-type|deref-methods)[-"].*//
        s/<summary class="hideme"><span>[^<]*//g
        s/<pre class="rust item-decl">|<h[34] class="code-header">|<dt id="reexport[^>]*>/\n@/g
        s/<\/(pre|h3|h4|dt)>/\n/g' |
      sed -nE 's/<div class="where">/ /g; s/<[^>]*>//g; s/&lt;/</g; s/&gt;/>/g; s/&amp;/\&/g; s/ⓘ//g
        s/ +/ /g; s/\( /(/g; s/, \)/)/g; s/, \}/ }/g; s/ $//
        /^@impl.*(Freeze|Unpin|UnwindSafe|StructuralPartialEq) for /d
        /^@(pub |impl.* for |#\[)/ s|^@|'"${page%.html}"': |p'
  done | sort -u
}

current=$(declarations)
broken=$(comm -23 "$recorded" - <<<"$current")
added=$(comm -13 "$recorded" - <<<"$current")
if [ -n "$broken" ]; then
  printf 'Breaking change in the Raft API. Changed or removed:\n%s\n\nNew:\n%s\n' "$broken" "$added" >&2
  exit 1
elif [ "${REWRITE:-}" = 1 ]; then
  printf '%s\n' "$current" >"$recorded"
elif [ -n "$added" ]; then
  printf 'The Raft API has additions. Record them with REWRITE=1 %s:\n%s\n' "$0" "$added" >&2
  exit 1
fi
