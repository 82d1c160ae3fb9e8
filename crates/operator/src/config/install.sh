#!/bin/sh
# Checks this directory's files, copies them to /etc/cairn, and starts the roles that they configure. Run it as root.
# A file that differs is kept as NAME.~N~. Running roles aren't restarted; they read new tokens and certificates by themselves.
set -eu
cd "$(dirname "$0")"

fail() {
    printf 'error: %s\n' "$1" >&2
    exit 1
}

# Windows PowerShell writes UTF-16.
text_of() {
    case $(od -An -N2 -tx1 "$1") in
    " ff fe" | " fe ff") iconv -f UTF-16 -t UTF-8 "$1" ;;
    *) cat "$1" ;;
    esac
}

getent group cairn >/dev/null || fail "this host has no group cairn; install Cairn's package first"
for file in *; do
    [ -f "$file" ] || fail "$file is no regular file, and only those are installed; move it out of this directory"
done

# The stage shows /etc/cairn as it will be. It has links to the secrets, and no copies.
work=$(mktemp -d /tmp/cairn-install.XXXXXXXXXX)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT PIPE TERM
stage=$work/stage
mkdir "$stage"
for file in /etc/cairn/* /etc/cairn/.[!.]* "$PWD"/*; do
    [ -e "$file" ] || continue
    staged=$stage/${file##*/}
    rm -f "$staged"
    if [ -f "$file" ] && text_of "$file" | grep -q "[\"']/etc/cairn/"; then
        text_of "$file" | sed "s|\([\"']\)/etc/cairn/|\1$stage/|g" >"$staged"
    else
        ln -s "$file" "$staged"
    fi
done

# systemd would report success, and restart a role with a wrong configuration forever.
roles='' invalid=''
for role in index tier agent router; do
    [ -f "$role.toml" ] || continue
    roles="$roles $role"
    cairn "$role" --check-config "$stage/$role.toml" >"$work/output" 2>&1 || invalid="$invalid $role.toml"
    sed "s|$stage/|/etc/cairn/|g" "$work/output" >&2
done
[ -z "$invalid" ] || fail "nothing was installed. Correct these files, and run install.sh again:$invalid"

for file in *; do
    [ "$file" = install.sh ] || install --verbose --compare --backup=numbered -m 640 -o root -g cairn -- "$file" /etc/cairn/
done
if [ -f cairn-tier.conf ]; then
    install -D -m 644 cairn-tier.conf /etc/tmpfiles.d/cairn-tier.conf
    systemd-tmpfiles --create cairn-tier.conf
fi
for role in $roles; do
    systemctl enable --now "cairn-$role"
done
