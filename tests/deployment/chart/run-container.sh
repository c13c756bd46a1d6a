#!/bin/sh
# Usage: run-container.sh DIRECTORY TRUED UID:GID 'SOURCE:PATH:ro|rw ...' COMMAND...
# Runs a container's command for kubelet.py, which has created a mount namespace for it.
set -eu
directory=$1 trued=$2 user=$3 mounts=$4
shift 4

mount -t tmpfs -o mode=755 root "$directory/root"
cd "$directory/root"
mkdir -p etc run/bin
for path in bin lib lib64 sbin; do ln -s "usr/$path" "$path"; done
ln -s /run/dns/hosts etc/hosts
echo "trued:x:$user::/var/lib/trued:/bin/sh" >etc/passwd
echo 'hosts: files' >etc/nsswitch.conf
touch run/bin/trued
mount --bind "$trued" run/bin/trued
for mount in /usr:/usr:ro /etc/alternatives:/etc/alternatives:ro /etc/ssl:/etc/ssl:ro /dev:/dev:rw /proc:/proc:rw \
    "$directory/dns:/run/dns:ro" $mounts; do
    path=${mount#*:}
    mount --mkdir --rbind -o "${mount##*:}" "${mount%%:*}" ".${path%:*}"
done
mount -o remount,ro,bind .
exec chroot . setpriv --reuid "${user%:*}" --regid "${user#*:}" --clear-groups --no-new-privs "$@"
