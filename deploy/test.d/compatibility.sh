# shellcheck shell=bash disable=SC2154  # deploy/test sets $logs and $target, and stages.sh sets $tests_at_once
# The long stages that try today's binary with the releases: docs/development/formats.md.

# Runs the last release's system tests and Python tests, unchanged. STARLING_SCENARIOS may name some of them.
stage_released() {
    local tests binary scenarios package=src/interfaces/python
    read -ra scenarios <<<"${STARLING_SCENARIOS:-}"
    # Otherwise the tests that need another program report that they were skipped.
    if ((EUID == 0)) && command -v apt-get >/dev/null; then stage_packages; fi
    [[ -n ${STARLING_BINARY:-} || -e $logs/programs ]] || build_programs named binaries --bins
    binary=$(realpath -m "${STARLING_BINARY:-$target/debug/starling}")
    [[ -f $binary && -x $binary ]] || fail "$binary is not a program. Give STARLING_BINARY the absolute path of a starling binary."
    tests=$(deploy/build-baseline --tests)
    # The release's tests of upgrades were written for the release before it.
    STARLING_PREVIOUS=$(deploy/build-baseline "$(<"$tests/source/deploy/baseline")")
    export STARLING_PREVIOUS

    # A user's Python script may meet today's package, or keep the one that it was written for.
    mkdir "$logs/python"
    cp -r "$package/starling_mesh" "$tests/source/$package/tests.py" "$logs/python"
    printf '%s\t%s\t%s\n' \
        system "$tests/source" "$tests/system" \
        python "$logs/python" "$PWD/deploy/test.d/python-as-libtest" \
        old-python "$tests/source/$package" "$PWD/deploy/test.d/python-as-libtest" |
        env CARGO_BIN_EXE_starling="$binary" "$python" -B deploy/test.d/run_tests.py "$logs/$stage" \
            --jobs "$tests_at_once" --excused deploy/test.d/released-failures --only "${scenarios[@]}"
}

# Upgrades from the first release, and checks that its peers are kept from what they lack.
stage_first_release() {
    STARLING_FIRST_RELEASE=$(deploy/build-baseline f094a8781ac9761d18abf42ba0fd612e59ac374a)
    export STARLING_FIRST_RELEASE
    suite system --ignored first_release
}

second_release=56d6686f109cdf462896305dfc8f0d84d7b3549e

# The same for the second release.
stage_second_release() {
    STARLING_SECOND_RELEASE=$(deploy/build-baseline "$second_release")
    export STARLING_SECOND_RELEASE
    suite system --ignored second_release
}

third_release=194f8097c03aa05753ecaab0bb858969e04d0738

# The third release has all that these tests of the gate need.
stage_third_release() {
    STARLING_PREVIOUS=$(deploy/build-baseline "$third_release")
    export STARLING_PREVIOUS
    suite system upgrade:: this_build_and_the_release_ --skip upgrade::paused::
}
