#!/bin/sh
# Imitates a provider, to try machines on demand without an account. docs/how-to/on-demand.md has the configuration.
#
#     namespaces.sh start|stop|list FOLDER
#
# A machine is a network and process namespace on the bridge starling0, with virtual GPUs and a disk in FOLDER. It needs root,
# iproute2 and util-linux. STARLING names the program, if that is not in PATH.
set -eu
action=$1
root=$2
network=198.18.0
mkdir -p "$root"

# Prints the first process of a machine, if that runs. Another program may have got its number.
first_process() {
    pid=$(cat "$root/$1/pid" 2>/dev/null) || return 0
    if grep -qsF "$1" "/proc/$pid/cmdline"; then echo "$pid"; fi
}

start() {
    disk=$root/$STARLING_NODE
    mkdir "$disk"
    host=2
    until ln -sT "$STARLING_NODE" "$root/address-$host" 2>/dev/null; do host=$((host + 1)); done
    # Another start may be making the bridge too.
    ip link add starling0 type bridge 2>/dev/null || true
    ip address replace "$network.1/24" dev starling0
    ip link set starling0 up

    # Like a cloud's start-up script, this runs after the command has returned.
    # shellcheck disable=SC2016
    boot='until ip address add "$1/24" dev eth0 2>/dev/null; do sleep 0.05; done
        ip link set lo up
        ip link set eth0 up
        "${STARLING:-starling}" agent --state-dir "$0/agent" --name "$STARLING_NODE" \
            ${STARLING_POOL_GPU:+--virtual-gpus "$STARLING_POOL_GPU:$STARLING_POOL_GPUS"}
        while sleep 3600; do :; done'
    setsid unshare --net --pid --fork --kill-child --mount-proc sh -c "$boot" "$disk" "$network.$host" >"$disk/log" 2>&1 &
    pid=$!
    echo "$pid" >"$disk/pid"
    while [ "$(readlink "/proc/$pid/ns/net")" = "$(readlink /proc/self/ns/net)" ]; do sleep 0.05; done
    ip link add "starling-$pid" type veth peer name eth0 netns "$pid"
    ip link set "starling-$pid" master starling0 up
}

# It succeeds for a machine that does not exist, too.
stop() {
    pid=$(first_process "$STARLING_NODE")
    [ -z "$pid" ] || kill -KILL "$pid"
    rm -rf "${root:?}/$STARLING_NODE"
    find "$root" -maxdepth 1 -lname "$STARLING_NODE" -delete
}

list() {
    for disk in "$root"/starling-*; do
        [ -z "$(first_process "${disk##*/}")" ] || echo "${disk##*/}"
    done
}

case $action in
start) start ;;
stop) stop ;;
list) list ;;
*) echo "usage: $0 start|stop|list FOLDER" >&2 && exit 2 ;;
esac
