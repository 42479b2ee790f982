# shellcheck shell=bash
# What the tests in a guest of deploy/virtual-machine share.

grep -q systemd.unit=test.service /proc/cmdline || { echo "this changes the system: run it through deploy/test" >&2; exit 2; }
export NO_COLOR=1 STARLING_STATE=/var/lib/starling
passed=0 failed=0

# attempt COMMAND...: runs it in an empty folder until its first failure, and sets $code.
attempt() {
    (
        set -eE -o pipefail
        trap 'echo "line $LINENO of ${BASH_SOURCE[0]} failed: $BASH_COMMAND" >&2' ERR
        cd "$(mktemp -d)"
        "$@"
    ) >/tmp/said 2>&1
    code=$?
    ((code == 0)) || { journalctl -q --no-pager -o cat -n 15 -u 'starling*' -u 'site-*'; tail -n 40 /tmp/said; }
}

# scenario GROUP::FUNCTION
scenario() {
    SECONDS=0 job=${1#*::}
    attempt "$job"
    if ((code)); then
        starling job "$job"
        starling logs "$job" | tail
        starling cancel "$job"
        verdict=FAILED failed=$((failed + 1))
    else
        verdict=ok passed=$((passed + 1))
    fi
    echo "test $1 ... $verdict ($SECONDS s)"
}

summarise() {
    if ((failed || !passed)); then verdict=FAILED; fi
    echo "test result: $verdict. $passed passed; $failed failed; 0 ignored"
    [[ $verdict == ok ]]
}

# eventually COMMAND...: gives up long before the caches of the NFS mounts expire.
eventually() {
    local limit=$((SECONDS + 180))
    until "$@"; do
        ((SECONDS < limit)) || { echo "this never succeeded: $*"; return 1; }
        sleep 2
    done
}

# submit [KEY: VALUE]... <SCRIPT
submit() {
    { printf '%s\n' "name: $job" "$@" 'run: |' '  set -e'; sed 's/^/  /'; } >job.yaml
    starling submit job.yaml
}

same() { [[ $1 == "$2" ]] || { echo "expected '$2', but got '$1'"; return 1; }; }
fails() { ! "$@"; }
has_logged() { starling logs "$job" | grep "$1"; }

# ends STATE ATTEMPTS
ends() {
    timeout 240 starling wait "$job" || [[ $1 != succeeded ]]
    same "$(starling job "$job" --json | jq -r '"\(.state) \(.attempts | length)"')" "$*"
}
