#!/bin/sh
# Builds the detcd of a git revision as DIRECTORY/quick/detcd, for the upgrade drill. From the root of the repository:
#   previous.sh REVISION DIRECTORY
set -eu
revision=$1 directory=$2
commit=$(git rev-parse --verify --quiet "$revision^{commit}") || {
    echo "PREVIOUS=$revision is neither a program nor a revision here. A shallow clone needs \`git fetch --unshallow\`." >&2
    exit 1
}
source=$directory/source

if [ "$(cat "$source/.commit" 2>/dev/null)" != "$commit" ]; then
    rm -rf "$source"
    mkdir -p "$source"
    # With the time of now: cargo would take older files for those that it has built already.
    git archive "$commit" | tar -x -m -C "$source"
    echo "$commit" >"$source/.commit"
fi
cd "$source"
cargo build --locked --profile quick --target-dir .. -p detcd-server
