#!/usr/bin/env bash
# Checks that the soak test reports each of these bugs, and for the right reason: soak-mutants.sh DETCD
# DETCD is a build with `--cfg mutants`.
set -eu
cd "$(dirname "$0")"
TMPDIR=$(mktemp -d)
export TMPDIR
while read -r mutant faults violation; do
  DETCD_MUTANT=$mutant go run ./cmd/drill soak -detcd "$1" -only "$faults" -leases 200 >"$TMPDIR/$mutant.log" 2>&1 </dev/null || true
  printf '%s: ' "$mutant"
  grep -E "VIOLATION: ($violation)" "$TMPDIR/$mutant.log" || { echo "not detected; see $TMPDIR" && exit 1; }
done <<MUTANTS
ReadWithoutQuorum partition,pause linearizability
HeldProposalSentTwice transfer,delay write applied twice
FutureStartIgnored transfer watch
MUTANTS
rm -r "$TMPDIR"
