#!/bin/sh
# Builds two tarballs to unpack in /usr/local, one with the binaries and one with their debug symbols:
#   package.sh BUILT OUTPUT [FILE…]
# Each FILE goes into share/detcd. For another architecture, set MACHINE and the variables of install.sh.
set -eu
built=$1 output=$2
shift 2
name=detcd-$(${EMULATOR:-} "$built/detcdctl" --version | cut -d ' ' -f 2)-linux-${MACHINE:-$(uname -m)}
staged=$(mktemp -d)
trap 'rm -rf "$staged"' EXIT
umask 022

"$(dirname "$0")/install.sh" "$built" /usr/local "$staged/$name"
[ $# = 0 ] || install -m 644 "$@" "$staged/$name/share/detcd"
# Debuggers search the .debug directory next to a binary.
symbols=$staged/$name-debug/bin/.debug
mkdir -p "$symbols" "$output"
for program in detcd detcdctl detcdutl; do
    "${CROSS:-}objcopy" --only-keep-debug "$built/$program" "$symbols/$program.debug"
    "${CROSS:-}objcopy" --add-gnu-debuglink="$symbols/$program.debug" "$staged/$name/bin/$program"
done
for part in "$name" "$name-debug"; do
    tar -C "$staged" --owner=0 --group=0 --sort=name ${SOURCE_DATE_EPOCH:+"--mtime=@$SOURCE_DATE_EPOCH"} \
        -czf "$output/$part.tar.gz" "$part"
    echo "$output/$part.tar.gz"
done
