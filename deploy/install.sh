#!/bin/sh
# Installs the binaries, man pages, shell completions, systemd unit, sample configuration and monitoring files:
#   install.sh BUILT PREFIX [TARGET]
# TARGET is a staging directory for files that will be moved to PREFIX later.
# For another architecture, CROSS is the prefix of its binutils, and EMULATOR runs its programs.
set -eu
built=$1 prefix=$2 target=${3:-$2}
here=$(dirname "$0") share=$target/share
umask 022

mkdir -p "$target/bin" "$target/lib/systemd/system" "$share/detcd" "$share/man/man1" \
    "$share/bash-completion/completions" "$share/zsh/site-functions" "$share/fish/vendor_completions.d"
install -s --strip-program="${CROSS:-}strip" "$built/detcd" "$built/detcdctl" "$built/detcdutl" "$target/bin"
install -m 644 "$here/detcd.yaml" "$here/../LICENSE" "$share/detcd"
for file in "$here"/monitoring/*; do
    case $file in *.test.yml | *.md) ;; *) install -D -m 644 -t "$share/detcd/monitoring" "$file" ;; esac
done
sed "s|@PREFIX@/bin/detcd|\"$(printf %s "$prefix" | sed 's/[&|]/\\&/g')/bin/detcd\"|" "$here/detcd.service" >"$target/lib/systemd/system/detcd.service"

for tool in detcdctl detcdutl; do
    ${EMULATOR:-} "$built/$tool" manual "$share/man/man1"
    ${EMULATOR:-} "$built/$tool" completion bash >"$share/bash-completion/completions/$tool"
    ${EMULATOR:-} "$built/$tool" completion zsh >"$share/zsh/site-functions/_$tool"
    ${EMULATOR:-} "$built/$tool" completion fish >"$share/fish/vendor_completions.d/$tool.fish"
done

{
    printf '%s\n' '.TH DETCD 1' '.SH NAME' 'detcd \- a replicated key-value store for the clients of etcd' '.SH SYNOPSIS' 'detcd [flags]' '.SH OPTIONS' '.nf'
    ${EMULATOR:-} "$built/detcd" --help 2>/dev/null | sed 's/\\/\\e/g; s/-/\\-/g; s/^/\\\&/'
    printf '%s\n' '.fi' '.SH SEE ALSO' 'detcdctl(1), detcdutl(1)'
} >"$share/man/man1/detcd.1"
