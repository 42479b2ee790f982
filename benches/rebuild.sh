#!/usr/bin/env bash
# Measures the time from an edit to the result of one unit test, in a checkout whose edits it undoes.
#
#   benches/rebuild.sh CHECKOUT FILE TEST [CARGO ARGUMENT...]
#   benches/rebuild.sh . src/decisions/core/peer.rs tests::retry -p starling-core
#
# It prints the wall, user and system seconds of each round. The first run, which warms the cache, is not counted.
set -euo pipefail
(($# >= 3)) || { sed -n '2,7s/^# \?//p' "$0" >&2; exit 2; }
cd "$1"
file=$2 filter=$3
shift 3
saved=$(mktemp)
cp "$file" "$saved"
trap 'cp "$saved" "$file"; rm "$saved"' EXIT

run() { cargo test --quiet --lib "$@" -- "$filter" 2>&1 | grep 'test result: ok. [1-9]' >/dev/null; }
run "$@"
TIMEFORMAT="$file: %1R s wall, %1U s user, %1S s system"
for round in $(seq "${ROUNDS:-2}"); do
    # A new function changes the crate's code, as a comment would not.
    { cat "$saved"; echo "#[doc(hidden)] pub fn edited() -> u32 { $round }"; } >"$file"
    time run "$@"
done
