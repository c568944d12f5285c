#!/bin/sh
# Copies these files to a new folder that only you can read, and replaces each placeholder with a random password.
# If a step fails, it exits with an error and leaves no copy.
set -eu
umask 077
copy=${1:?usage: copy.sh NEW_FOLDER}

mkdir -m 700 "$copy"
trap 'rm -rf "$copy"' EXIT
trap 'exit 1' HUP INT TERM

# The copy must have no symbolic link, because `find` would skip it.
script=$(readlink -f "$0")
cp -RL --no-preserve=mode "$(dirname "$script")/." "$copy"

# In the copy, this script would find no placeholders, and give a second site the same passwords.
rm "$copy/copy.sh"

for user in ADMIN REPLICA SENTINEL EXPORTER BACKUP BILLING TOOL WATCHER; do
    password=$(openssl rand -hex 24)
    find "$copy" -type f -exec sed -i "s/${user}_PASSWORD/$password/g" {} +
done

# REDIS_PASSWORD is a variable of the exporter.
if grep -Roh '[A-Z]*_PASSWORD' "$copy" | grep -vx REDIS_PASSWORD >&2; then
    echo "error: these placeholders were not replaced; add their users to copy.sh" >&2
    exit 1
fi

trap - EXIT
