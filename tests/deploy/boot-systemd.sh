#!/bin/sh
# Execs a systemd that sees the host's /usr read-only, but none of the host's units, devices or settings:
#   boot-systemd.sh ROOT INSTALLED
set -eu
[ $$ = 1 ] || { echo 'this script must run as PID 1 in new namespaces' >&2; exit 1; }
root=$1 installed=$2

mount --bind "$root" "$root"
cd "$root"
chmod 755 .
mkdir -p usr proc sys dev run tmp var/tmp var/lib old etc/systemd/system
for name in bin sbin lib lib64; do ln -s "usr/$name" "$name"; done
mount --bind -o ro /usr usr
mount --bind -o ro "$installed" usr/local
for name in system system-generators; do mount -t tmpfs -o mode=755 none "usr/lib/systemd/$name"; done
cp /usr/lib/systemd/system/systemd-journald.service /usr/lib/systemd/system/systemd-journald*socket usr/lib/systemd/system
rm -f usr/lib/systemd/system/*audit*
for name in sysinit basic multi-user; do
    printf '[Unit]\nWants=systemd-journald.service\nAfter=systemd-journald.service\n' >"usr/lib/systemd/system/$name.target"
done
printf '[Journal]\nReadKMsg=no\nAudit=\n' >etc/systemd/journald.conf
printf '[Manager]\nDefaultLimitCORE=0\n' >etc/systemd/system.conf
echo 'root:x:0:0::/:/bin/sh' >etc/passwd
echo 'root:x:0:' >etc/group
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id

mount -t proc proc proc
# Read-only, because systemd would otherwise raise the host's kernel limits.
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 none run
mount -t tmpfs -o mode=755 none dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts
mount -t devpts -o newinstance devpts dev/pts
ln -s pts/ptmx dev/ptmx

pivot_root . old
umount --lazy /old
mount --make-rshared /
exec setpriv --bounding-set=-sys_module,-sys_time,-sys_boot,-sys_rawio,-syslog,-audit_control,-audit_read \
    env -i container=test /usr/lib/systemd/systemd --unit=multi-user.target
