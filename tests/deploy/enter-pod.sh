#!/bin/sh
# Like enter-image.sh, for a pod with any number of volumes. ROOT is the pod's own copy, with all mount points.
#   enter-pod.sh ROOT [ro|rw SOURCE MOUNT_POINT]… -- COMMAND…
set -eu
[ $$ = 1 ] || { echo 'this script must run as PID 1 in new namespaces' >&2; exit 1; }
root=$1
shift
mount --bind -o ro "$root" "$root"
mount -t proc proc "$root/proc"
mount -t tmpfs -o mode=755 none "$root/dev"
cp -a /dev/null /dev/urandom "$root/dev"
while [ "$1" != -- ]; do
    mount --bind -o "$1" "$2" "$root$3"
    shift 3
done
exec setpriv --no-new-privs --inh-caps=-all "$@"
