#!/bin/sh
# Borrows GPUs from another mesh: each machine is an agent that runs there as a preemptible job. See docs/how-to/lending.md.
#
#     borrow.sh start|stop|list FLAG...
#
# It needs jq. The flags lead `starling` to the lender, as `--context partner` does. These variables are optional:
#     STARLING      the program here, if it is not in PATH
#     AGENT         the program at the lender, if the lender's own has another version than this peer
#     AGENT_FLAGS   further flags for the agent
#     MAX_RUNTIME   how long an agent may run, such as 12h, which a lender with a budget of GPU-hours requires
set -eu
action=$1
shift
[ $# -gt 0 ] || { echo "give the flags that lead to the lender, such as --context partner" >&2 && exit 2; }

# Prints the lender's answer. After a failure, its reason is the last line, which Starling shows to users.
ask() {
    answer=$("${STARLING:-starling}" --json "$@") && printf '%s\n' "$answer" && return
    code=$?
    printf '%s' "$answer" | jq -r '"at the lender, " + (.error.message // "some peers do not answer" | gsub("\n"; " "))' >&2
    return "$code"
}

case $action in
start)
    # A job's own variables cannot begin with STARLING_.
    export JOIN="$STARLING_AGENT_JOIN"
    # shellcheck disable=SC2016
    agent='STARLING_AGENT_JOIN=$JOIN exec "${AGENT:-$STARLING_BIN}" agent --state-dir "$PWD/agent" --leave-on-signal'
    set -- "$@" run --name "$STARLING_NODE" --priority low \
        ${MAX_RUNTIME:+--max-runtime "$MAX_RUNTIME"} \
        --cpus "$STARLING_POOL_CPUS" --memory "$STARLING_POOL_MEMORY" \
        ${STARLING_POOL_GPU:+--gpu "$STARLING_POOL_GPU" --gpus "$STARLING_POOL_GPUS"} \
        --env JOIN ${AGENT:+--env AGENT}
    agent="$agent --name $STARLING_NODE --cpus $STARLING_POOL_CPUS --memory $STARLING_POOL_MEMORY ${AGENT_FLAGS:-}"
    # An agent that waited for the quota would look like a machine that boots. Other refusals come from the real submit.
    lack=$("${STARLING:-starling}" --json "$@" --dry-run -- sh -c "$agent" |
        jq -r 'first(.clusters[]?.causes[]? | select(.code == "quota") | .text)')
    [ -z "$lack" ] || { echo "at the lender, $lack" >&2 && exit 1; }
    ask "$@" --key "$STARLING_NODE" -- sh -c "$agent"
    ;;
# The exit code 3 means that there is no such job.
stop) ask "$@" cancel "$STARLING_NODE" || [ $? = 3 ] ;;
list)
    # Without --complete, a job whose peers do not answer would seem to be gone.
    jobs=$(ask "$@" job list --mine --state pending,placed,running --limit 1000 --complete)
    # A preempted agent has lost its disk, although its job waits again.
    printf '%s' "$jobs" | jq -r '.jobs[] | select(.state == "running" or all(.attempts[]; .started_at_ms == null)) | .name'
    ;;
*) echo "usage: $0 start|stop|list FLAG..." >&2 && exit 2 ;;
esac
