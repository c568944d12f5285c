#!/bin/sh
# Saves a snapshot of this host's server, prints the name of the backup, and then deletes the oldest backups. If the
# backup fails, for example because another save is running, it exits with an error and leaves earlier backups intact.
#
# The server can be the primary or one of its direct replicas. The script fails on a replica that is cut off. A replica
# may take `repl-timeout` (60 s) to notice that, and a replica of a replica never does.
#
# Run it as the server's user, not as root, after `install -d -o redis -m 700 /var/backups/redis`.
# `redis-check-rdb` must have the server's version. Valkey calls it `valkey-check-rdb`.
set -eu
dump=/var/lib/redis/dump.rdb
backups=/var/backups/redis

# The number of backups to keep, including the new one, so at least 1. To keep a backup permanently, rename it.
keep=7

# Without TLS, leave `tls` empty. Without a password, leave `user` empty and delete the line after it.
tls="--tls --cacert /etc/redis/tls/ca.pem --cert /etc/redis/tls/host.pem --key /etc/redis/tls/host.key"
user="--user backup"
export REDISCLI_AUTH=BACKUP_PASSWORD

redis() { timeout 60 redis-cli -e -p 6379 $tls $user "$@"; }

mkdir -p "$backups"
marker=$(mktemp)
copy=$(mktemp "$backups/.incomplete.XXXXXX")
trap 'rm -f "$marker" "$copy"' EXIT
trap 'exit 1' HUP INT TERM

# A replica that has lost its primary would save old data, or none.
replication=$(redis INFO replication)
case $replication in
    *role:master* | *master_link_status:up*) ;;
    *) echo "the server may be cut off from its primary: $replication" >&2; exit 1 ;;
esac

redis BGSAVE SCHEDULE >&2

# The server replaces the file only when the save is complete.
seconds_left=600
while [ ! -e "$dump" ] || [ "$marker" -nt "$dump" ]; do
    [ "$seconds_left" -gt 0 ] || { echo "$dump was not saved in time; check the server's log" >&2; exit 1; }
    seconds_left=$((seconds_left - 1))
    sleep 1
done

cp "$dump" "$copy"
redis-check-rdb "$copy" >&2
sync "$copy"

name=$(date -u +%Y%m%dT%H%M%SZ).rdb
mv "$copy" "$backups/$name"
sync "$backups"
echo "$backups/$name"

# Only backups with an earlier name count, so neither a wrong clock nor a parallel run can delete the newest one.
earlier=$(ls -r "$backups" | grep -Ex '[0-9]{8}T[0-9]{6}Z\.rdb' | awk -v name="$name" '$0 < name')
expired=$(echo "$earlier" | tail -n "+$keep")
for old in $expired; do
    rm -f "$backups/$old"
done
