# shellcheck shell=bash disable=SC2154  # deploy/test sets $asked
# Chooses the stages and test programs of `deploy/test quick` from the files that changed.

# What the change touches, a line each: "edited PACKAGE", "affected PACKAGE", "folder PATH" and "target NAME".
# It is unset in other runs, which run everything.
unset touched

is_touched() { grep -qxF "$*" <<<"$touched"; }

# Lists the files that differ from the merge base, including uncommitted and untracked ones.
changed_files() {
    local branch=${STARLING_TEST_BASE:-main} base
    base=$(git merge-base HEAD "$branch") ||
        { fail "quick compares with '$branch' and found no merge base. Name another branch in STARLING_TEST_BASE."; return 1; }
    git -c core.quotePath=false diff --name-only --no-renames "$base" &&
        git -c core.quotePath=false ls-files --others --exclude-standard
}

# Lists the Rust files that name one of these files, as the tests of the documentation and of deploy/ do.
readers_of() {
    local names
    names=$(grep -E '^(docs/|deploy/|README)' <<<"$1" | grep -vE '^deploy/(test|build)' | sed 's#.*/##')
    [[ -z $names ]] || git grep -lF -f <(echo "$names") -- '*.rs' || true
}

plan_quick() {
    local files
    command -v jq >/dev/null || { fail "quick needs jq: run deploy/test packages"; return 1; }
    files=$(changed_files) || return 1
    touched=$(cargo metadata --locked --no-deps --format-version 1 |
        jq -r --arg files "$files" --arg readers "$(readers_of "$files")" -f deploy/test.d/touched.jq) || return 1

    asked=(format scripts)
    if grep -q '^deploy/prometheus/' <<<"$files"; then asked+=(alerts); fi
    if grep -q '^deploy/.*\.service$' <<<"$files"; then asked+=(units); fi
    if grep -q '\.py$' <<<"$files"; then asked+=(python-lint); fi
    asked+=(compile ordinary)
    if is_touched affected "$simulator"; then asked+=(build pure simulation-short); fi
    asked+=(lint budget)
    if is_touched target system; then asked+=(system); elif is_touched affected starling; then asked+=(smoke); fi
    if is_touched affected starling; then asked+=(demo python); fi
    if is_touched target frameworks || is_touched edited starling-spool || is_touched edited starling-local ||
        is_shared_by_backends; then
        asked+=(imitations)
    fi
    if grep -qE '^(README|docs/(cheat-sheet|examples/|how-to/|tutorials/)|simulations/real/guides/)' <<<"$files"; then
        asked+=(guides)
    fi
    if is_touched target chaos; then asked+=(faults); fi
    if is_touched target slurm || is_touched edited starling-slurm || is_shared_by_backends; then
        asked+=(slurm)
    fi
    if is_touched target kubernetes || is_touched edited starling-kubernetes || is_shared_by_backends ||
        grep -qE '^deploy/(kubernetes|helm)/' <<<"$files"; then
        asked+=(kubernetes)
    fi
    echo "Changed files: $(grep -c . <<<"$files"). Affected crates: $(sed -n 's/^affected //p' <<<"$touched" | xargs)"
    echo "Stages: ${asked[*]}"
}

is_shared_by_backends() { is_touched edited starling-backend || is_touched edited starling-supervisor; }

# is_ordinary NAME FOLDER: whether the stage `ordinary` runs this test program.
is_ordinary() {
    if among "$1" "chaos slurm kubernetes system frameworks"; then return 1; fi
    if [[ ! -v touched || $1 == tidy ]] || is_touched target "$1"; then return 0; fi
    if [[ $1 == page ]]; then is_touched edited starling-server || is_touched edited starling-web; else is_touched folder "$2"; fi
}
