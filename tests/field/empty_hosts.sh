#!/bin/bash
# Stands in for the programs of a Debian host, under the name by which it is called. empty_hosts.py describes the hosts.
set -euo pipefail

# Runs a command line on a host, in the user's home, without the caller's environment.
on() {
    nsenter --target "$(cat "/run/hosts/$1/pid")" --net --mount --uts env -i -C "/run/hosts/$1/home" \
        PATH="$PATH" CAIRN_BIN="$CAIRN_BIN" CAIRN_DEPLOY="$CAIRN_DEPLOY" LOGS="$LOGS" HF_HUB_OFFLINE=1 bash -c "${*:2}"
}

# Gives new namespaces a link to the bridge, and their own /etc, /usr/bin and /var/lib.
boot() {
    local host=$1 pid
    mkdir -p "/run/hosts/$host/home"
    pid=$(unshare --net --mount --uts sh -c 'sleep infinity >/dev/null 2>&1 & echo $!')
    echo "$pid" >"/run/hosts/$host/pid"
    ip link add "to$pid" type veth peer name eth0 netns "$pid"
    ip link set "to$pid" master bridge up
    on "$host" "hostname host-$pid && ip link set lo up && ip address add $host/24 dev eth0 && ip link set eth0 up"
    for place in /etc /usr/bin; do
        local layer=/run/hosts/$host$place
        mkdir -p "$layer/upper" "$layer/work"
        on "$host" mount -t overlay -o "lowerdir=$place,upperdir=$layer/upper,workdir=$layer/work" overlay "$place"
    done
    on "$host" "rm -rf /etc/cairn /usr/bin/cairn && mount -t tmpfs -o mode=755 state /var/lib"
}

# Does what the Debian package does.
install_package() {
    [ "$1" = install ] && [ -f "${!#}" ] || return 1
    [ ! -e /usr/bin/cairn ] || return 0
    touch /usr/bin/cairn
    mount --bind "$CAIRN_BIN" /usr/bin/cairn
    install -D -m 644 -t /etc/cairn "$CAIRN_DEPLOY"/config/{index,agent,router,tier}.toml
    systemd-sysusers "$CAIRN_DEPLOY/systemd/cairn.sysusers"
}

# Starts a unit's command under its restrictions, unless it runs. The unit vllm runs the commands in ~/vllm.sh.
start_unit() {
    [ ! -e "/var/lib/$1.pid" ] || return 0
    local command=(bash vllm.sh)
    [ "$1" = vllm ] || command=(python3 -B "$CAIRN_DEPLOY/../tests/field/service.py" "$1")
    # All processes of the unit inherit the lock.
    setsid flock "/var/lib/$1.lock" "${command[@]}" </dev/null >>"$LOGS/$(hostname)-$1.log" 2>&1 &
    echo $! >"/var/lib/$1.pid"
}

# Sends a signal to a unit's processes, and waits for their end.
stop_unit() {
    kill -s "$2" -- "-$(cat "/var/lib/$1.pid")"
    flock "/var/lib/$1.lock" rm "/var/lib/$1.pid"
}

control_units() {
    for unit in "${@:2}"; do
        case $1 in
        enable) [ "$unit" = --now ] || start_unit "$3" ;;
        try-restart) [ ! -e "/var/lib/$unit.pid" ] || control_units restart "$unit" ;;
        restart)
            stop_unit "$unit" TERM
            start_unit "$unit"
            ;;
        kill) stop_unit "$unit" KILL ;;
        *) return 1 ;;
        esac
    done
}

# Runs a simulated engine with vLLM's defaults for the flags that are missing.
serve() {
    local model=$2 host=127.0.0.1 events="enabled = false"
    while [ $# -gt 0 ]; do
        case $1 in
        --host) host=$2 ;;
        --kv-events-config) events=$(grep -o '"[a-z_]*endpoint":"[^"]*"' <<<"$2" | sed 's/":"/" = "/') ;;
        esac
        shift
    done
    printenv VLLM_API_KEY >key
    exec "$CAIRN_BIN" engine --config - <<END
listen = "$host:8000"
model = "$model"
allow_remote = true
security.cluster_token_file = "key"
timing.speed = 0.0
[events]
$events
END
}

case ${0##*/} in
boot) boot "$1" ;;
ssh) on "$@" ;;
scp)
    sources=("${@:1:$#-1}") target=${!#}
    cp "${sources[@]}" "/run/hosts/${target%%:*}/home/${target#*:}"
    ;;
sudo) "$@" ;;
apt) install_package "$@" ;;
systemctl) control_units "$@" ;;
vllm) serve "$@" ;;
esac
