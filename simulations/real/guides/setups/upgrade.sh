# shellcheck shell=bash
# simulations/real/system/upgrade.rs takes these steps with the binaries of earlier releases.
export STARLING_STATE=/var/lib/starling
printf '%s\n' 'name = "berlin"' 'nodes = [{name = "gpu", gpu = "H100", gpus = 8}]' | save /etc/starling/starling.toml
systemctl start starling
eventually alive starling cluster list
quietly starling run --name train --gpus 2 -- sleep 600
eventually running starling jobs
#: before starling cluster list
eventually 6/8 starling cluster list
#: file [shutdown] => shutdown.toml
#: file read_only_paths => isolation.toml
#: after read_only_paths
cat isolation.toml shutdown.toml >>/etc/starling/starling.toml
mkdir -p /data /opt/conda
systemctl restart starling
eventually '^1$' sh -c 'starling job show train --json | jq .epoch'
