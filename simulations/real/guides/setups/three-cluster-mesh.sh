# shellcheck shell=bash
#: before export STARLING_STATE
eventually alive starling cluster list --state-dir berlin
#: before starling cluster list --state-dir paris
for state in berlin oslo paris; do
    for name in berlin oslo paris; do eventually "^$name .*alive.*(L4|H100)" starling cluster list --state-dir $state; done
done
