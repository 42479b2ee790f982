#!/usr/bin/env bash
# shellcheck disable=SC2034  # the sourced files read these variables
# Checks that deploy/test counts skipped tests as skipped and that its checks can fail. The stage `scripts` runs it.
set -euo pipefail
cd "$(dirname "$0")/../.."
logs=$(mktemp -d)
trap 'rm -r "$logs"' EXIT
python=python3
stage=example
failed_stages=()
source deploy/test.d/results.sh
source deploy/test.d/stages.sh

# ends_with CI LINE CODE: the last line and the exit code of a run with the results so far.
ends_with() {
    local code=0 last
    last=$(CI=$1 summarise | tail -n 1) || code=$?
    [[ $last == "$2" && $code == "$3" ]] || fail "with CI=$1, expected '$2' and code $3, but got '$last' and code $code"
}

tally slurm <<'END'
test absence::ten_minutes ... ignored, it runs in deploy/test long
test mesh::jobs ... ok (3.0 s)
test result: ok. 1 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 3.00s
END
ends_with true "1 passed, 0 failed, 1 skipped" 0

tally page <<'END'
successes:
---- in_a_browser stdout ----
not tried: no browser
not tried: no driver either
successes:
test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s
END
ends_with false "2 passed, 0 failed, 2 skipped" 0
ends_with true "2 passed, 1 failed, 2 skipped" 1

# A stage that hangs is ended, and names the test.
source deploy/test.d/schedule.sh
stage_hanging() { printf 'test %s has been running for over 60 seconds\n' slow stuck && echo "test slow ... ok" && sleep 60; }
await hanging 3 2>/dev/null
said=$(report hanging) && fail "a stage that hung has passed"
[[ $(grep -o '^test [a-z]* ... FAILED' <<<"$said" | sort -u) == "test stuck ... FAILED" ]] || fail "a stage that hung said: $said"

# A stage fails if it leaves a process behind, even in another session, and that process is ended.
stage_leaking() { setsid sleep 600 & echo $! >"$logs/leaked"; }
STARLING_TEST_GRACE=1 await leaking
said=$(report leaking) && fail "a stage that left a process behind has passed"
[[ $said == *"left behind"* && ! -e /proc/$(<"$logs/leaked") ]] || fail "a stage that left a process behind said: $said"

# The queue passes only a test that ran and ended well.
cat >"$logs/libtest" <<'END'
#!/bin/sh
case $2 in
--format=terse) exec printf '%s: test\n' passes skips fails leaks says_nothing ;;
skips) echo "not tried: no browser" ;;
leaks) sleep 600 & ;;
says_nothing) exit ;;
esac
echo "test result: ok. 1 passed; 0 failed"
[ "$2" != fails ]
END
chmod +x "$logs/libtest"
said=$(printf 'fake\t.\t%s\n' "$logs/libtest" | STARLING_TEST_GRACE=1 python3 -B deploy/test.d/run_tests.py "$logs/queue" --jobs 2) &&
    fail "a queue with failed tests has passed"
[[ $(<"$logs/queue.shown") == "fake: 1 passed, 3 failed, 1 skipped" ]] || fail "the queue said: $said"

# excusing LINES TEST...: runs these tests with such a list of excused failures, and prints what the queue says.
excusing() {
    echo "$1" >"$logs/excused"
    printf 'fake\t.\t%s\n' "$logs/libtest" |
        python3 -B deploy/test.d/run_tests.py "$logs/excusing" --jobs 2 --excused "$logs/excused" --only "${@:2}" 2>&1
}
for reason in sentence source corrected; do
    said=$(excusing "fake fails $reason: why" fails passes) || fail "an excused failure fails the run: $said"
    [[ $said == *"fake fails ... ignored"* ]] || fail "an excused failure is not counted as skipped: $said"
done
# refuses LINES TEST TEXT: the run fails, and says this.
refuses() {
    said=$(excusing "$1" "$2") && fail "the list '$1' has passed"
    [[ $said == *"$3"* ]] || fail "with the list '$1', the queue said: $said"
}
refuses "# Nothing is listed." fails "fake fails ... FAILED"
refuses "# Nothing is listed." mistyped "no test has 'mistyped'"
refuses "fake passes sentence: why" passes "fake passes ... FAILED"
said=$(excusing "fake fails source: why | result:  ok" fails) || fail "a failure with the excused text fails the run: $said"
refuses "fake fails source: why | another text" fails "fake fails ... FAILED"
refuses "fake fails flaky: why" fails "REASON is one of"
refuses "fake fails sentence:" fails "REASON is one of"
refuses "fake fail* sentence: why" fails "has no test"
refuses $'fake fails source: why\nfake fails sentence: why' fails "listed twice"

source deploy/test.d/budget.sh
within_budget crates 7 7 >/dev/null
for figure in 8 ''; do
    ! within_budget crates "$figure" 7 &>/dev/null || fail "a budget of 7 allows '$figure'"
done

# The stage `replay` must refuse a summary that lacks a figure or has an impossible one.
good='{"wait_s_mean": 12.5, "completion_s_mean": 90, "utilisation": {"c1": 0.25, "c2": 0, "c3": 1e-3}}'
holds "$replay_holds" "$good" || fail "replay refuses a good summary"
for damage in 'del(.wait_s_mean)' 'del(.completion_s_mean)' '.wait_s_mean = -1' '.completion_s_mean = 12' \
    'del(.utilisation.c3)' '.utilisation.c1 = 1.5' '.utilisation[] = 0'; do
    damaged=$(jq "$damage" <<<"$good")
    ! holds "$replay_holds" "$damaged" 2>/dev/null || fail "replay accepts a summary after $damage"
done

# touches FILE LINE: `quick` concludes this from a change to that file.
workspace=$(cargo metadata --locked --no-deps --format-version 1)
touches() {
    local touched
    [[ -e $1 ]] || fail "$1 has moved"
    touched=$(jq -r --arg files "$1" --arg readers "" -f deploy/test.d/touched.jq <<<"$workspace")
    grep -qxF "$2" <<<"$touched" || fail "a change to $1 gives '$touched', without '$2'"
}
touches simulations/checks/links.rs "target tidy"
touches simulations/checks/fuzz/parsers.rs "target parsers"
touches simulations/real/supervision.rs "target supervision"
touches simulations/real/slurm/mesh.rs "target slurm"
touches simulations/real/harness/lib.rs "target kubernetes"
touches simulations/simulated/Cargo.toml "edited starling-sim"
touches src/decisions/core/lib.rs "affected starling"
