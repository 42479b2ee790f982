# shellcheck shell=bash disable=SC2154  # deploy/test sets $logs, and attempt sets $stage
# Builds and runs test programs. Every build names the whole workspace, because `cargo -p` would choose other features
# of the dependencies and compile them again. The programs then run without cargo, so its lock is free for other stages.

# The simulator's package. Its tests only compute, so they are optimised and no load can fail them.
simulator=starling-sim

# metadata FILTER: asks jq about the workspace.
metadata() { cargo metadata --locked --no-deps --format-version 1 | jq -r --arg simulator "$simulator" "$@"; }

# build_programs LIST ARGUMENT...: builds, and writes a line for each test program to the file LIST in $logs:
# its name, its package's folder and its path.
build_programs() {
    local list=$logs/$1
    # A macro's test program would need the compiler's libraries to start.
    cargo test --locked --workspace --no-run --message-format json-render-diagnostics "${@:2}" |
        jq -r 'select(.reason == "compiler-artifact" and .profile.test and .executable and .target.kind != ["proc-macro"])
            | [.target.name, (.manifest_path | rtrimstr("/Cargo.toml")), .executable] | @tsv' | sort >"$list.part"
    [[ -s $list.part ]] || fail "cargo built no test program"
    mv "$list.part" "$list"
}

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
        build_programs "$list" --test "$1"
    fi
    IFS=$'\t' read -r name folder path < <(grep "^$1"$'\t' "$logs/$list") || fail "there is no test target called $1"
    run_program "$name" "$folder" "$path" "${@:2}"
}

# run_listed LIST FILTER: runs each listed program for which `FILTER NAME FOLDER` succeeds, even after a failure.
run_listed() {
    local name folder path code=0
    while IFS=$'\t' read -r -u 3 name folder path; do
        if "$2" "$name" "$folder"; then run_program "$name" "$folder" "$path" 3<&- || code=1; fi
    done 3<"$logs/$1"
    return "$code"
}
