# shellcheck shell=bash disable=SC2154  # deploy/test sets $logs, and attempt sets $stage
# Builds and runs test programs. They run without cargo, so its lock is free for other stages.

# build_programs product|simulator|named LIST ARGUMENT...: builds, and lists the test programs in the file LIST in $logs.
build_programs() { "$python" -B deploy/test.d/cargo_build.py "$1" "$logs/$2" "${@:3}"; }

# run_program NAME FOLDER PATH ARGUMENT...: runs a test program as cargo would, and counts its results.
run_program() {
    local code=0 before
    echo "Running $1"
    # Straight into the stage's log: a pipe would stay open for as long as any process that a test left behind.
    before=$(wc -c <"$logs/$stage.log")
    (cd "$2" && CARGO_MANIFEST_DIR=$2 exec "$3" --show-output "${@:4}") || code=$?
    tail -c "+$((before + 1))" "$logs/$stage.log" | tally "$1"
    ((code == 0)) || fail "$1 ended with exit code $code"
}

# suite NAME ARGUMENT...: runs one test target, and builds it first unless `compile` has.
suite() {
    local list=programs name folder path
    if [[ ! -e $logs/$list ]]; then
        list=programs-$1
        build_programs named "$list" --test "$1"
    fi
    IFS=$'\t' read -r name folder path < <(grep "^$1"$'\t' "$logs/$list") || fail "there is no test target called $1"
    run_program "$name" "$folder" "$path" "${@:2}"
}

# run_listed LIST FILTER ARGUMENT...: gives run_tests.py each listed program for which `FILTER NAME FOLDER` succeeds.
run_listed() {
    local name folder path
    while IFS=$'\t' read -r name folder path; do
        if "$2" "$name" "$folder"; then printf '%s\t%s\t%s\n' "$name" "$folder" "$path"; fi
    done <"$logs/$1" | "$python" -B deploy/test.d/run_tests.py "$logs/$stage" "${@:3}"
}
