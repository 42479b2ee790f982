# shellcheck shell=bash disable=SC2154  # deploy/test sets $logs
# Runs stages in the background, each with a log, and waits for them. The stage NAME is the function stage_NAME.

# The process group of each stage that has begun. Signalling the group also reaches cargo's compilers.
declare -A group_of=()

# among WORD 'WORD WORD...'
among() { [[ " $2 " == *" $1 "* ]]; }

under_way() { [[ ! -e $logs/$1.ended ]] && kill -0 "${group_of[$1]}" 2>/dev/null; }

# Runs a stage, and writes its exit code, its seconds and its CPU-seconds to NAME.ended.
# It runs under a reaper, in a new shell that gets our functions and our lower-case variables.
attempt() {
    local stage=$1 variables
    mapfile -t variables < <(compgen -v | grep '^[a-z]')
    { declare -p "${variables[@]}" && declare -f && echo "stage_${stage//-/_}"; } >"$logs/$stage.sh"
    "$python" -B deploy/test.d/reaper.py "$logs/$stage.ending" bash -euo pipefail "$logs/$stage.sh" >"$logs/$stage.log" 2>&1
    mv "$logs/$stage.ending" "$logs/$stage.ended"
}

# begin [--idle] NAME...: starts these stages one after another. Idle ones get only the CPU time that nobody else wants.
begin() {
    local idle=false name
    if [[ $1 == --idle ]]; then
        # Without chrt they would compete with the tests, so they wait for their turn.
        command -v chrt >/dev/null || return 0
        idle=true
        shift
    fi
    # A process group rather than a session: the kernel gives each session an equal share, however idle it is.
    set -m
    (
        if $idle; then chrt --idle --pid 0 "$BASHPID"; fi
        for name; do attempt "$name"; done
    ) &
    set +m
    for name; do group_of[$name]=$!; done
}

# Gives an idle stage a normal share, now that the run waits for it.
hurry() {
    local pid
    for pid in $(pgrep -g "${group_of[$1]}" 2>/dev/null); do chrt --all-tasks --other --pid 0 "$pid" >/dev/null 2>&1; done
}

# Ends a stage that has hung, and adds the tests that never finished to its log as failures.
abandon() {
    local hung
    kill -TERM -- "-${group_of[$1]}" 2>/dev/null
    hung=$(awk '/^test .* has been running for over/ { slow[$2] } /^test .* \.\.\. / { delete slow[$2] }
        END { for (name in slow) print "test " name " ... FAILED, because it never ended" }' "$logs/$1.log")
    printf '\nerror: the stage printed nothing for %s s, and was ended\n%s\n' "$2" "$hung" >>"$logs/$1.log"
    echo "1 $2 0" >"$logs/$1.ended"
}

# await NAME [SECONDS]: waits for a stage, and starts it first unless it has begun. Once a minute it shows the stage's
# latest line. It gives the stage up if it prints nothing for that many seconds.
await() {
    local shown=$SECONDS heard=$SECONDS size last=
    if [[ -z ${group_of[$1]:-} ]]; then
        begin "$1"
    elif under_way "$1"; then
        hurry "$1"
    fi
    while under_way "$1"; do
        sleep 1
        size=$(stat -c %s "$logs/$1.log" 2>/dev/null)
        [[ $size == "$last" ]] || heard=$SECONDS last=$size
        if [[ -n ${2:-} ]] && ((SECONDS - heard >= $2)); then abandon "$1" "$2"; fi
        if ((SECONDS - shown >= 60)); then
            shown=$SECONDS
            echo "    at $SECONDS s: $(grep . "$logs/$1.log" 2>/dev/null | tail -n 1 | cut -c1-140)"
        fi
    done
}

# Interrupts what still runs, so that it can clean up, and terminates it if it has not ended after five seconds.
stop_stages() {
    local name running=()
    for name in "${!group_of[@]}"; do
        if under_way "$name"; then running+=("-${group_of[$name]}"); fi
    done
    ((${#running[@]})) || return 0
    kill -INT -- "${running[@]}" 2>/dev/null
    for _ in {1..25}; do
        kill -0 -- "${running[@]}" 2>/dev/null || return 0
        sleep 0.2
    done
    kill -TERM -- "${running[@]}" 2>/dev/null
}
