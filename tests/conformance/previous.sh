#!/bin/sh
# Builds detcd at a git revision as DIRECTORY/PROFILE/detcd. Run from the repository root:
#   previous.sh REVISION DIRECTORY [PROFILE]
set -eu
revision=$1 directory=$2 profile=${3:-quick}
commit=$(git rev-parse --verify --quiet "$revision^{commit}") || {
    echo "PREVIOUS=$revision is neither a binary nor a git revision. A shallow clone needs \`git fetch --unshallow\`." >&2
    exit 1
}
source=$directory/source

if [ "$(cat "$source/.commit" 2>/dev/null)" != "$commit" ]; then
    rm -rf "$source"
    mkdir -p "$source"
    # -m sets the mtime to now. With older mtimes, cargo would consider its previous build up to date.
    git archive "$commit" | tar -x -m -C "$source"
    echo "$commit" >"$source/.commit"
fi
cd "$source"
cargo build --locked --profile "$profile" --target-dir .. -p detcd-server
