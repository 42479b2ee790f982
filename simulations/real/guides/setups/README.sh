# shellcheck shell=bash
#: replace cargo run -- => starling
#: covered ^deploy/test => .ci/run deploy/test
#: before starling run --name hello
eventually alive starling cluster list
