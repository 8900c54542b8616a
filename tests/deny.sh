#!/bin/sh
# Checks the dependencies against deny.toml. Advisories need RustSec's database, which is fetched from GitHub.
set -eu
cd "$(dirname "$0")/.."

if ! command -v cargo-deny >/dev/null; then
    echo 'cargo-deny not found, so dependencies are NOT checked. Install it: cargo install --locked cargo-deny' >&2
    [ -z "${CI:-}" ]
    exit
fi
cargo-deny --locked check --hide-inclusion-graph licenses bans sources
if [ "${ADVISORIES:-1}" = 0 ]; then
    echo 'advisories are NOT checked: ADVISORIES=0' >&2
elif timeout 60 cargo-deny fetch db; then
    cargo-deny --locked check --disable-fetch advisories
else
    echo "advisories are NOT checked: failed to fetch RustSec's database" >&2
fi
