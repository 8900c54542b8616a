#!/bin/sh
# Builds two tarballs to unpack in /usr/local, one with the binaries and one with their debug symbols:
#   package.sh BUILT OUTPUT
set -eu
built=$1 output=$2
name=detcd-$("$built/detcdctl" --version | cut -d ' ' -f 2)-linux-$(uname -m)
staged=$(mktemp -d)
trap 'rm -rf "$staged"' EXIT
umask 022

"$(dirname "$0")/install.sh" "$built" /usr/local "$staged/$name"
# Debuggers search the .debug directory next to a binary.
symbols=$staged/$name-debug/bin/.debug
mkdir -p "$symbols" "$output"
for program in detcd detcdctl detcdutl; do
    objcopy --only-keep-debug "$built/$program" "$symbols/$program.debug"
    objcopy --add-gnu-debuglink="$symbols/$program.debug" "$staged/$name/bin/$program"
done
for part in "$name" "$name-debug"; do
    tar -C "$staged" --owner=0 --group=0 -czf "$output/$part.tar.gz" "$part"
    echo "$output/$part.tar.gz"
done
