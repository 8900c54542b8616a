#!/usr/bin/env bash
# Opens diagrams in a headless browser: of a cluster run and of an engine run, as they are, and as if an oracle had named one of their operations. Each page presses all
# its own buttons and says what it drew; an error in its script fails the check, and so does a named operation that is not framed.
set -euo pipefail
cd "$(dirname "$0")/../.."

browser=${BROWSER:-$(command -v chromium || command -v chromium-browser || command -v google-chrome || true)}
if [ -z "$browser" ]; then
  echo "report-check needs Chromium: install it, or name it with BROWSER"
  exit 2
fi
profile=$(mktemp -d)
trap 'rm -rf "$profile"' EXIT

check() {
  local page=$1 framed=$2 dom
  dom=$("$browser" --headless --no-sandbox --disable-gpu --disable-background-networking --disable-component-update --disable-sync \
    --user-data-dir="$profile" --virtual-time-budget=20000 --dump-dom "file://$PWD/$page#check" 2>/dev/null)
  if grep -q 'data-error=' <<<"$dom" || ! grep -Eq 'data-drawn="[0-9]{3,}"' <<<"$dom"; then
    grep -Eo '<body[^>]*>' <<<"$dom" || true
    echo "$page: its script failed, or drew nothing"
    exit 1
  fi
  if ! grep -Eq "data-framed=\"$framed\"" <<<"$dom"; then
    echo "$page: frames $(grep -Eo 'data-framed="[0-9]+"' <<<"$dom"), and not $framed"
    exit 1
  fi
  echo "$page: $(grep -Eo 'data-drawn="[0-9]+"' <<<"$dom") without an error, $(wc -c <"$page") bytes"
}

for kind in cluster engine; do
  make --no-print-directory sim KIND=$kind SEED=1 N=1 OVERRIDES=trouble=12 REPORT=1
  check "target/sim/$kind-1.html" 0
done

# The test that reads such pages writes them, too.
BROKEN_PAGES="$PWD/target/sim/broken" RUSTFLAGS="--cfg madsim" cargo test --quiet --profile sim --target-dir target/sim -p detcd-sim --test report page_is_well_formed
for kind in cluster engine; do
  check "target/sim/broken/$kind.html" "[1-9][0-9]*"
done
