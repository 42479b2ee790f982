# shellcheck shell=bash
#: continues three-cluster-mesh
#: before --sweep lr=
cp /checkout/docs/examples/experiments/model.py project
eventually '^oslo .*alive' starling cluster list --state-dir oslo
eventually '^oslo .*alive' starling cluster list
#: before kill -9
for trial in 0 1 2 3; do eventually 'committed' starling job show rates.$trial; done
prints 'oslo' starling jobs --array rates
#: before starling resume rates.2
starling jobs --array rates --sort loss --json | jq -e '.jobs[0].parameters.lr == "0.1" and all(.jobs[]; .metrics.loss > 2)' >/dev/null
#: before starling service apply
eventually '^paris .*alive' starling cluster list --state-dir oslo
#: before starling cancel longer
prints 'running' starling job show longer
