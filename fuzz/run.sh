#!/usr/bin/env bash
# Runs a fuzz target for a fixed time: fuzz/run.sh TARGET SECONDS
# The last lines report the number of inputs run (number_of_executed_units). Exits with the fuzzer's status.
set -euo pipefail
cd "$(dirname "$0")"
. ./golden.sh
target=$1
seconds=$2

mkdir -p "corpus/$target" "artifacts/$target"
dict=()
[ ! -f "dict/$target" ] || dict=(-dict="dict/$target")
# shellcheck disable=SC2207
inputs=("corpus/$target" "seeds/$target" $(golden "$target"))
options=(-max_total_time="$seconds" -max_len=65536 -print_final_stats=1 "${dict[@]}")
# Some targets start members. A fuzzer exits without removing their data directories.
TMPDIR=$(mktemp -d)
export TMPDIR
trap 'rm -rf "$TMPDIR"' EXIT
# FUZZERS is a directory of targets that are already built.
if [ -n "${FUZZERS:-}" ]; then
  "$FUZZERS/$target" -artifact_prefix="artifacts/$target/" "${options[@]}" "${inputs[@]}"
else
  cargo +nightly fuzz run "$target" "${inputs[@]}" -- "${options[@]}"
fi
