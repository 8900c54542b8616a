#!/usr/bin/env bash
# Opens HTML reports of a cluster run and an engine run in a headless browser, with and without a violation. Each page
# clicks all its controls and reports what it drew. The check fails on a script error, or if an operation named in the
# violation is not outlined.
set -euo pipefail
cd "$(dirname "$0")/../.."

browser=${BROWSER:-$(command -v chromium || command -v chromium-browser || command -v google-chrome || true)}
if [ -z "$browser" ]; then
  echo "report-check needs Chromium: install it, or set BROWSER to its path"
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
    echo "$page: the script failed or drew nothing"
    exit 1
  fi
  if ! grep -Eq "data-framed=\"$framed\"" <<<"$dom"; then
    echo "$page: wrong number of outlined operations: got $(grep -Eo 'data-framed="[0-9]+"' <<<"$dom"), expected $framed"
    exit 1
  fi
  echo "$page: $(grep -Eo 'data-drawn="[0-9]+"' <<<"$dom") without an error, $(wc -c <"$page") bytes"
}

for kind in cluster engine; do
  make --no-print-directory sim KIND=$kind SEED=1 N=1 OVERRIDES=trouble=12 REPORT=1
  check "target/sim/$kind-1.html" 0
done

# With BROKEN_PAGES set, this test writes reports that contain a violation.
BROKEN_PAGES="$PWD/target/sim/broken" RUSTFLAGS="${SIM_CFG:---cfg madsim}" cargo test --quiet --profile sim --target-dir target/sim -p detcd-sim --test scenarios report::page_is_well_formed
for kind in cluster engine; do
  check "target/sim/broken/$kind.html" "[1-9][0-9]*"
done
