#!/bin/sh
# Emulates a container runtime: a read-only root, a volume, resolver files, and a user without capabilities.
#   enter-image.sh ROOT ETC VOLUME MOUNT_POINT USER:GROUP 'VARIABLE=value …' COMMAND…
set -eu
[ $$ = 1 ] || { echo 'this script must run as PID 1 in new namespaces' >&2; exit 1; }
root=$1 etc=$2 volume=$3 mount_point=$4 user=$5 variables=$6
shift 6

mkdir -p "$root/proc" "$root/sys/fs/cgroup" "$root/dev" "$root$mount_point"
touch "$root/etc/hosts" "$root/etc/resolv.conf"
mount --bind -o ro "$root" "$root"
mount --bind "$volume" "$root$mount_point"
mount -t proc proc "$root/proc"
# detcd derives its thread count from the cgroup limit.
mount --rbind -o ro /sys/fs/cgroup "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 none "$root/dev"
cp -a /dev/null /dev/urandom "$root/dev"
for file in hosts resolv.conf; do mount --bind -o ro "$etc/$file" "$root/etc/$file"; done
# shellcheck disable=SC2086 # Split into one argument per variable.
exec setpriv --no-new-privs --inh-caps=-all env -i $variables \
    "$(command -v unshare)" --root="$root" --wd="$mount_point" --setuid="${user%:*}" --setgid="${user#*:}" "$@"
