#!/usr/bin/env bash
# Keeps a rig's signals and memory from the rest of the machine. It needs root.
#
#   confine.sh start MIB COMMAND...    runs a command in a process namespace of its own, with so much memory
#   confine.sh enter PID COMMAND...    runs a command in the rig that this process belongs to, and in its network
#
# A rig's processes, /dev/shm and cgroups go when its first command ends, or when `start` is killed.
# STARLING_RIG_CORES and STARLING_RIG_TASKS also limit its processor time and its threads, or `start` fails.
# Its cgroups lie below the caller's, so the caller's limits hold too. Inside, STARLING_TEST_RIG is set.
set -euo pipefail

usage() { sed -n '2,/^set /s/^# \?//p' "$0" >&2; exit 2; }

# cgroup_of PID CONTROLLER|unified: the folder of a process's cgroup, if that hierarchy is mounted.
cgroup_of() {
    local filter=(-t cgroup -O "$2") controllers="[^:]*\\b$2\\b[^:]*" target root path
    [ "$2" != unified ] || filter=(-t cgroup2) controllers=
    read -r target root < <(findmnt -rn "${filter[@]}" -o TARGET,FSROOT) || return 0
    path=$(sed -n "s/^[0-9]*:$controllers://p" "/proc/$1/cgroup")
    path=$target${path#"${root%/}"}
    echo "${path%/}"
}

# GROUP BYTES: fails unless this cgroup has the memory controller.
limit() {
    if [ -e "$1/memory.limit_in_bytes" ]; then
        echo "$2" >"$1/memory.limit_in_bytes" || return
        [ ! -e "$1/memory.memsw.limit_in_bytes" ] || echo "$2" >"$1/memory.memsw.limit_in_bytes"
    else
        [ -e "$1/memory.max" ] && echo "$2" >"$1/memory.max" || return
        [ ! -e "$1/memory.swap.max" ] || echo 0 >"$1/memory.swap.max"
    fi
}

# FILE VALUE GROUP...: writes a limit into whichever of these cgroups has its controller.
limit_any() {
    local group
    for group in "${@:3}"; do
        if [ -e "$group/$1" ]; then echo "$2" >"$group/$1" && return; fi
    done
    return 1
}

# GROUP...: sets the limits that the caller's variables ask for.
limit_load() {
    local quota=$((${STARLING_RIG_CORES:-0} * 100000))
    if ((quota)); then limit_any cpu.cfs_quota_us $quota "$@" || limit_any cpu.max "$quota 100000" "$@" || return; fi
    [ -z "${STARLING_RIG_TASKS:-}" ] || limit_any pids.max "$STARLING_RIG_TASKS" "$@"
}

# GROUP...: removes these cgroups once standard input has ended, and their processes have too.
sweep() {
    local group end
    read -r || true
    end=$((SECONDS + 120))
    for group; do
        while [ -d "$group" ] && ! find "$group" -depth -type d -exec rmdir {} + 2>/dev/null; do
            [ $SECONDS -lt $end ] || { echo "error: $group cannot be removed" >&2; exit 1; }
            sleep 0.1
        done
    done
}

start() {
    local mib=$1 name=starling-rig-$SRANDOM hierarchy parent group groups=() is_limited=false lifeline sweeper code=0
    shift
    # Local peers make cgroups in the unified hierarchy, even where it has no controllers. They must go with the rig.
    for hierarchy in memory unified ${STARLING_RIG_CORES:+cpu} ${STARLING_RIG_TASKS:+pids}; do
        parent=$(cgroup_of $$ "$hierarchy")
        if [ -w "$parent" ]; then groups+=("$parent/$name"); fi
    done
    # In a session of its own, the sweeper outlives whatever kills the tests.
    exec {lifeline}> >(exec setsid "$0" sweep "${groups[@]}" >/dev/null)
    sweeper=$!
    for group in "${groups[@]}"; do
        mkdir "$group"
        if limit "$group" $((mib << 20)); then is_limited=true; fi
    done
    limit_load "${groups[@]}" || {
        echo "error: no cgroup below the caller's can limit this rig's processor time and threads" >&2
        exit 1
    }
    $is_limited || echo "warning: this rig has NO MEMORY LIMIT of its own, because no memory cgroup can be made below" \
        "the caller's. With cgroup v2, limit the caller: systemd-run --scope -p MemoryMax=${mib}M COMMAND" >&2

    # A process group crosses namespaces, so the rig gets its own. A session would also change its share of the CPU.
    set -m
    (
        for group in "${groups[@]}"; do echo 0 >"$group/cgroup.procs"; done
        exec setpriv --pdeathsig KILL unshare --pid --kill-child --mount-proc --ipc "$0" init "$mib" "$@" {lifeline}>&-
    ) &
    set +m
    wait $! || code=$?
    exec {lifeline}>&-
    wait $sweeper
    return $code
}

# The rig's first process. It stays, because it must collect orphans.
init() {
    [ $$ = 1 ] || usage
    mount -t tmpfs -o "size=$(($1 / 4))M,nosuid,nodev" rig /dev/shm
    STARLING_TEST_RIG=1 "${@:2}" || exit
    # The namespace's end would hide a process that was left behind from deploy/test's own check.
    local end=$((SECONDS + ${STARLING_TEST_GRACE:-150})) processes
    while processes=(/proc/[0-9]*) && ((${#processes[@]} > 1)); do
        if ((SECONDS >= end)); then
            echo "error: these processes were left behind in the rig, and are now killed:" >&2
            pgrep --list-full --parent 1 >&2
            exit 1
        fi
        sleep 0.1
    done
}

enter() {
    local hierarchy own group
    for hierarchy in memory unified; do
        own=$(cgroup_of $$ $hierarchy) group=$(cgroup_of "$1" $hierarchy)
        if [[ $group == "$own"/* ]]; then
            echo 0 >"$group/cgroup.procs"
        elif [[ $hierarchy == memory && $group != "$own" ]]; then
            echo "warning: this command runs OUTSIDE the rig's memory limit, because it would have to leave $own" >&2
        fi
    done
    STARLING_TEST_RIG=1 exec nsenter --target "$1" --pid --mount --ipc --net --wdns="$PWD" setpriv --pdeathsig KILL "${@:2}"
}

case ${1:-} in
start | enter | init) [[ $# -ge 3 && $2 =~ ^[1-9][0-9]*$ ]] || usage ;;
sweep) ;;
*) usage ;;
esac
"$@"
