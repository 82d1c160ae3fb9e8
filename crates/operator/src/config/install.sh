#!/bin/sh
# Copies this directory's files to /etc/cairn, and starts the roles that they configure. Run it as root.
# A file that differs is kept as NAME.~N~. Running roles aren't restarted; they read new tokens and certificates by themselves.
set -eu
cd "$(dirname "$0")"

if ! getent group cairn >/dev/null; then
    echo "error: this host has no group cairn; install Cairn's package first" >&2
    exit 1
fi
for file in *; do
    [ "$file" = install.sh ] || install --verbose --compare --backup=numbered -m 640 -o root -g cairn "$file" /etc/cairn/
done
if [ -f cairn-tier.conf ]; then
    install -D -m 644 cairn-tier.conf /etc/tmpfiles.d/cairn-tier.conf
    systemd-tmpfiles --create cairn-tier.conf
fi
for role in index tier agent router; do
    [ -f "$role.toml" ] || continue
    # systemd would report success, and restart a role with a wrong configuration forever.
    cairn "$role" --check-config "/etc/cairn/$role.toml"
    systemctl enable --now "cairn-$role"
done
