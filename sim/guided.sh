#!/usr/bin/env bash
# Builds the simulator with profile-guided optimization (PGO) and prints the binary's path. Needs llvm-tools.
# Runs execute a sixth fewer instructions and have a third fewer instruction cache misses. The build takes ten minutes,
# so it pays off for campaigns that run for hours.
set -euo pipefail
cd "$(dirname "$0")/.."
host=$(rustc -vV | sed -n 's/^host: //p')
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
[ -x "$profdata" ] || { echo "needs llvm-tools: rustup component add llvm-tools" >&2; exit 2; }
guided=$PWD/target/sim-guided

# An explicit --target keeps the PGO flags away from build scripts and proc macros.
build() {
  CARGO_ENCODED_RUSTFLAGS=$(printf -- '--cfg\037madsim\037%s' "$1") cargo build --profile campaign --target "$host" --target-dir "$2" -p detcd-sim --bin detcd-sim >&2
}

build "-Cprofile-generate=$guided/seen" "$guided/watched"
instrumented=$guided/watched/$host/campaign/detcd-sim
# Reuse the profile while the instrumented binary is unchanged: a new one would force a full rebuild for no gain.
if [ ! -e "$guided/seen.profdata" ] || [ "$instrumented" -nt "$guided/seen.profdata" ]; then
  rm -rf "$guided/seen"
  for kind in cluster engine services server; do
    "$instrumented" --kind "$kind" --seed 1 --count 6 >&2
  done
  "$profdata" merge -o "$guided/seen.profdata" "$guided/seen"
fi
build "-Cprofile-use=$guided/seen.profdata" "$guided/laid-out"
echo "$guided/laid-out/$host/campaign/detcd-sim"
