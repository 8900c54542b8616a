#!/usr/bin/env bash
# Installs detcd outside the checkout with make, from the tarball and with cargo. Tests each installation by starting a
# member, writing a key, taking a backup and restoring it.
# cargo installs the committed source. It rebuilds everything, so it uses the quick profile; WITH_CARGO=0 skips it.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$root"' EXIT

make --no-print-directory install package PREFIX="$root/make" PACKAGES="$root"
mkdir "$root/tarball"
tar -C "$root/tarball" --strip-components=1 -xzf "$root"/detcd-*-"$(uname -m)".tar.gz
methods=(make tarball)
if [ "${WITH_CARGO:-1}" != 0 ]; then
    methods+=(cargo)
    # cargo cannot fetch from a shallow clone.
    git init --quiet "$root/source"
    git archive HEAD | tar -x -C "$root/source"
    git -C "$root/source" add --force .
    git -C "$root/source" -c user.name=detcd -c user.email= commit --quiet --no-gpg-sign --message source
    CARGO_NET_GIT_FETCH_WITH_CLI=true cargo install --quiet --locked --git "file://$root/source" --root "$root/cargo" --profile quick --target-dir target detcd-server detcd-ctl
fi

for method in make tarball; do
    share=$root/$method/share
    grep -q 'listen\\-client\\-urls' "$share/man/man1/detcd.1"
    grep -q 'to\\-revision' "$share/man/man1/detcdutl-snapshot-restore.1"
    bash -c '. "$0"; COMP_WORDS=(detcdctl diag) COMP_CWORD=1; _detcdctl detcdctl diag detcdctl; [ "$COMPREPLY" = diagnose ]' "$share/bash-completion/completions/detcdctl"
done
grep -qF "ExecStart=\"$root/make/bin/detcd\"" "$root/make/lib/systemd/system/detcd.service"

serve() {
    # Use the sample configuration, with a private data directory and Unix sockets to avoid port conflicts.
    sed "s|/var/lib/detcd/data|$1|; /^listen/s|http://|unix://|" "$root/make/share/detcd/detcd.yaml" >detcd.yaml
    bin/detcd --config-file detcd.yaml 2>log &
    bin/detcdctl endpoint health >/dev/null || { cat log; false; }
}

export ETCDCTL_ENDPOINTS=unix://127.0.0.1:2379 ETCDCTL_COMMAND_TIMEOUT=30s
for method in "${methods[@]}"; do
    cd "$root/$method"
    serve first
    bin/detcdctl put installed "by $method" >/dev/null
    bin/detcdctl snapshot save backup >/dev/null
    kill $!
    wait
    bin/detcdutl snapshot restore backup --data-dir second
    serve second
    bin/detcdctl get installed --print-value-only | grep -x "by $method"
    kill $!
    wait
done
