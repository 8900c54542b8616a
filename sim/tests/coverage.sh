#!/usr/bin/env bash
# How much of core the simulator alone reaches, in a sample of runs with counters: 95 %. With LINES_LEFT=1 the lines that it does not reach. Needs a nightly toolchain with llvm-tools.
#
# What is left, and why. Unit tests, scripts and the model checker reach nearly all of it.
#  * Texts and questions for people and tests; known bugs; `unreachable!`.
#  * Refusals of what no member sends or writes. Scripts and fuzzers send it.
#  * Requests that clients of runs do not send, or that the services refuse before: downgrades, authentication, ranges in the log, numbers that etcd does not know.
#  * Compaction by number of revisions, which comes every five minutes.
#  * Rare turns, each of which a test of core takes:
#      raft/snapshot.rs            a snapshot that is known, too old, or overtaken by the next: one is hardly ever sent twice
#      raft/read.rs, forward.rs    more than 65 536 reads wait: clients have one request each under way
#      raft/conf_change.rs           a snapshot arrives while a change is carried out; patience ends while one is installed: that takes milliseconds
#      raft/replicate.rs           whoever needs a snapshot was not heard of since: it is sent nothing more that could find out
#      raft/restored.rs            a torn end took the newest term and left its entries: power has to go in that very write
#      lease/lessor.rs             leadership is lost while it is proved: a proof takes a millisecond or two
#      lease/table.rs              a lease goes ahead of its keys: apply deletes the keys first
#      watch/mod.rs                a client has chosen the next watcher's number: those of runs begin at a million
#      mvcc/range.rs, stream.rs    a sorted range of more than 1 024 keys, a chunk of several turns: runs have some hundred keys
#      mvcc/pending_writes.rs, txn.rs, validate.rs   a put keeps a part of what its own transaction wrote or deleted; a key is written twice on two levels
#      mvcc/key_range.rs, hash.rs       a single key walked like a range; a row beyond the hashed revision
set -euo pipefail
cd "$(dirname "$0")/../.."

host=$(rustc -vV | sed -n 's/^host: //p')
tools=$(rustc +nightly --print sysroot)/lib/rustlib/$host/bin
target=target/sim-coverage
counts=$PWD/$target/counts
[ -x "$tools/llvm-profdata" ] || { echo "needs llvm-tools: rustup component add --toolchain nightly llvm-tools" >&2; exit 2; }

# Small functions that other crates take over would not be counted; `verify` has Raft check itself after each step.
export RUSTFLAGS="--cfg madsim --cfg verify -C instrument-coverage -Z cross-crate-inline-threshold=never"
LLVM_PROFILE_FILE=/dev/null cargo +nightly build --profile sim --target-dir "$target" -p detcd-sim --bin detcd-sim
rm -rf "$counts"

sample() {
  local kind=$1 count=$2
  shift 2
  LLVM_PROFILE_FILE="$counts/$kind-%p-%m.profraw" "$target/sim/detcd-sim" --kind "$kind" --count "$count" "$@" | grep -E '^FAILED|^[0-9]+ passed'
}

sample engine 62 --seed 1
sample server 8 --seed 1
sample services 12 --seed 1
sample cluster 90 --seed 1
# What only a trace makes.
sample cluster 2 --seed 91 --trace

"$tools/llvm-profdata" merge -o "$counts/all.profdata" "$counts"/*.profraw
of=("$target/sim/detcd-sim" -instr-profile="$counts/all.profdata" -ignore-filename-regex='(tests|_tests)\.rs$' core/src)
if [ -n "${LINES_LEFT:-}" ]; then
  "$tools/llvm-cov" show "${of[@]}" | grep -E '^ +[0-9]+\| +0\||^/' || true
fi
"$tools/llvm-cov" report "${of[@]}" -show-region-summary=false -show-branch-summary=false |
  awk '/^TOTAL/ { printf "core: %d lines, %d of them reached, %s\n", $5, $5 - $6, $7 }'
