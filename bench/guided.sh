#!/usr/bin/env bash
# Builds detcd twice: once to see which way the loads of detcd-bench take through the code, then laid out for that way. That one replaces the detcd in the given directory, which has detcd-bench, too.
# Needs the llvm-profdata of rustc's version of LLVM: that of llvm-tools, or the one that LLVM_PROFDATA names.
set -euo pipefail
release=$(realpath "${1:?usage: guided.sh DIRECTORY-OF-PROGRAMS}")
cd "$(dirname "$0")/.."
host=$(rustc -vV | sed -n 's/^host: //p')
profdata=${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata}
command -v "$profdata" >/dev/null || { echo "no $profdata: run 'rustup component add llvm-tools', or name another one in LLVM_PROFDATA" >&2; exit 2; }
guided=$(realpath -m "${CARGO_TARGET_DIR:-target}/guided")

# With a target of its own name, build scripts and macros are neither watched nor guided.
build() {
  local IFS=$'\037' flags
  IFS=' ' read -ra flags <<<"${RUSTFLAGS:-}"
  flags+=("${@:2}")
  CARGO_ENCODED_RUSTFLAGS="${flags[*]}" cargo build --release --target "$host" --target-dir "$guided/$1" -p detcd-server --bin detcd
}

# Both builds have the same cargo profile: it goes into the names of functions, by which the second one finds what the first one counted.
# A member ends by a signal, so it counts in the file itself (%c). That has no room for profiles of values.
build watched -Cdebuginfo=0 -Cprofile-generate -Cllvm-args=-runtime-counter-relocation -Cllvm-args=-disable-vp
watched=$guided/watched/$host/release/detcd
if [ ! -e "$guided/seen.profdata" ] || [ "$watched" -nt "$guided/seen.profdata" ]; then
  rm -rf "$guided/seen"
  load() { LLVM_PROFILE_FILE="$guided/seen/%p%c.profraw" "$release/detcd-bench" --detcd "$watched" --directory "$guided/data" "$@" >/dev/null; }
  # What is never seen is made small and not fast. So all scenes are played, and then what most clusters do most.
  load --smoke
  load --rounds 1 --seconds 2 --rows 'put 1,linearizable,txn,cluster put,cluster range,cluster idle'
  "$profdata" merge -o "$guided/seen.profdata" "$guided/seen"
  rm -rf "$guided/seen"
fi
build laid-out "-Cprofile-use=$guided/seen.profdata" -Cllvm-args=-disable-vp
laid_out=$guided/laid-out/$host/release/detcd
# The compiler says nothing of a profile that fits no function.
if ! grep -qaFf <("$profdata" show --all-functions "$guided/seen.profdata" | grep -o '_[ZR]N[^:;]*detcd_core4raft[^:;]*') "$laid_out"; then
  echo "$laid_out has none of the names in its profile, so it may not be guided: build it without stripping, and with one compiler and profile throughout" >&2
  exit 1
fi
install "$laid_out" "$release/detcd"
