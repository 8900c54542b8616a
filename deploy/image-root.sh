#!/bin/sh
# Makes the files of the container image: the programs and the libraries that they need.
#   image-root.sh BUILT ROOT
# It is apart from the Containerfile so that tests without a container runtime run on the same files.
set -eu
built=$1 root=$2
umask 022

install -D -s -t "$root/usr/local/bin" "$built/detcd" "$built/detcdctl" "$built/detcdutl"
install -D -m 644 -t "$root/usr/local/share/detcd" "$(dirname "$0")/../LICENSE"
install -D -m 644 -t "$root/etc/ssl/certs" /etc/ssl/certs/ca-certificates.crt
ldd "$root"/usr/local/bin/* | sed -n 's|^[^/]*\(/.*\) (0x.*|\1|p' | sort -u | while read -r library; do
    install -D "$library" "$root$library"
done
# A runtime gives some names in /etc/hosts, and these come first.
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
