#!/usr/bin/env bash
# test.sh PROGRAMS: runs test_chart_pods.py ROUNDS times on a new node, or on the running one in NODE.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
if [ -z "${NODE:-}" ]; then
    NODE=$(mktemp -d /var/tmp/detcd-node.XXXXXX)
    trap '[ ! -e "$NODE/state/cgroups" ] || "$here/node.sh" down "$NODE"; rm -rf --one-file-system "$NODE"' EXIT
    "$here/node.sh" tools "$NODE"
    "$here/node.sh" up "$NODE" "$1"
fi
for _ in $(seq "${ROUNDS:-1}"); do
    "$here/node.sh" in "$NODE" env -C "$here/.." python3 -B -m unittest --verbose ${ONLY:+-k "$ONLY"} test_chart_pods
done
