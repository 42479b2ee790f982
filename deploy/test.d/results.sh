# shellcheck shell=bash disable=SC2154  # deploy/test sets $logs, and attempt sets $stage
# Counts and prints results. A stage appends to these files: STAGE.counts (passed, failed and skipped tests),
# STAGE.skips (a line for each skipped test), STAGE.shown (lines to print even if the stage passes), STAGE.failures (what
# failed tests printed) and STAGE.costs (each test's CPU-seconds, seconds and name).

fail() {
    echo "deploy/test: $*" >&2
    return 1
}

show() { echo "$*" | tee -a "$logs/$stage.shown"; }

# skip REASON: a check of the stage itself cannot run here.
skip() {
    echo "0 0 1" >>"$logs/$stage.counts"
    echo "stage $stage: $*" >>"$logs/$stage.skips"
}

# tally PROGRAM: reads what a test program printed with --show-output, and counts it.
# libtest cannot skip a test that has begun. Such a test prints "not tried: REASON" and returns, and libtest says that it
# passed; here it counts as skipped.
tally() {
    awk -v program="$1" -v base="$logs/$stage" '
        function list(test, why) { print program " " test ": " why >> (base ".skips") }
        /^test [^ ]+ \.\.\. ignored/ { why = $0; sub(/^test [^ ]+ \.\.\. ignored,? ?/, "", why); list($2, why) }
        /^(successes|failures):$/ { section = $0; test = "" }
        /^---- [^ ]+ stdout ----$/ { test = $2 }
        /^not tried: / && section != "failures:" && !seen[test]++ { list(test, substr($0, 12)); untried++ }
        /^test result: / { passed += $4; failed += $6; ignored += $8 }
        END {
            passed = passed > untried ? passed - untried : 0
            print passed, failed + 0, ignored + untried >> (base ".counts")
            printf "%s: %d passed, %d failed, %d skipped\n", program, passed, failed, ignored + untried >> (base ".shown")
        }'
}

# Prints what failed tests said, and their names last, for whoever reads only the end.
what_failed() {
    [[ ! -e ${1%.log}.failures ]] || tail -n 600 "${1%.log}.failures"
    awk '/^failures:$/ { on = 1 } /^successes:$/ || /^test result:/ { on = 0 } on' "$1" | tail -n 400
    # The suites of simulations/real/harness/runner.rs print it before the verdict.
    grep -B 60 -E '^test .* FAILED \(' "$1" | tail -n 200
    if ! grep -qE '^test .* FAILED' "$1"; then tail -n 200 "$1"; fi
    grep -E '^test .* FAILED|^error(\[|:)' "$1" | sort -u | tail -n 40
}

# Prints how a stage ended, and fails if it did.
report() {
    local code=1 seconds=0 cpu=0 verdict=ok
    [[ ! -e $logs/$1.ended ]] || read -r code seconds cpu <"$logs/$1.ended"
    [[ ! -e $logs/$1.shown ]] || sed 's/^/    /' "$logs/$1.shown"
    if ((code)); then
        verdict=FAILED
        what_failed "$logs/$1.log"
        # A stage that fails without a failed test counts as one.
        grep -qsE '^[0-9]+ [1-9]' "$logs/$1.counts" || echo "0 1 0" >>"$logs/$1.counts"
    fi
    printf '%-17s %-6s %6d s %6d CPU-s\n' "$1" "$verdict" "$seconds" "$cpu"
    # Scenarios share their clusters, so each is charged a part of the stage's CPU time, by its duration.
    sed -nE 's/^test ([^ ]+) \.\.\. [a-zA-Z]+ \(([0-9.]+) s\)$/\2 \1/p' "$logs/$1.log" | awk -v cpu="$cpu" -v stage="$1" '
        $1 > 0 { took[$2] = $1; all += $1 }
        END { for (test in took) print cpu * took[test] / all, took[test], stage, test, "(estimated)" }' >>"$logs/$1.costs"
    ((code == 0))
}

is_allowed() {
    local pattern
    while IFS= read -r pattern; do
        # shellcheck disable=SC2053  # it is a pattern
        [[ $pattern != \#* && $1 == $pattern ]] && return 0
    done <deploy/test.d/allowed-skips
    return 1
}

costliest_tests() {
    cat "$logs"/*.costs 2>/dev/null | LC_ALL=C sort -rn | awk '
        NR == 1 { print "The costliest tests:" }
        NR <= 20 { printf "%7.1f CPU-s %6.1f s  %s %s %s\n", $1, $2, $3, $4, $5 }'
}

# Prints the skipped tests, the costliest tests and the totals, and fails if the run did.
summarise() {
    local line refused=0 verdict=ok
    while IFS= read -r line; do
        if [[ ${CI:-} == true ]] && ! is_allowed "$line"; then
            echo "SKIPPED, which deploy/test.d/allowed-skips does not allow in CI: $line"
            refused=$((refused + 1))
        else
            echo "SKIPPED: $line"
        fi
    done < <(cat "$logs"/*.skips 2>/dev/null)
    costliest_tests
    if ((${#failed_stages[@]})); then
        grep -hE '^test .* FAILED' "$logs"/*.log | grep -v '^test result:' | sort -u | tail -n 40
        echo "These stages failed: ${failed_stages[*]}. The logs are in $logs."
    fi
    ((${#failed_stages[@]} + refused == 0)) || verdict=FAILED
    printf '%-17s %-6s %6d s %6d CPU-s\n' total "$verdict" "$SECONDS" \
        "$(cat "$logs"/*.ended 2>/dev/null | awk '{ cpu += $3 } END { print cpu + 0 }')"
    # Skips that CI does not allow count as one failure, so that the last line never looks like a success.
    cat "$logs"/*.counts 2>/dev/null | awk -v refused=$((refused > 0)) '
        { passed += $1; failed += $2; skipped += $3 }
        END { printf "%d passed, %d failed, %d skipped\n", passed, failed + refused, skipped }'
    [[ $verdict == ok ]]
}
