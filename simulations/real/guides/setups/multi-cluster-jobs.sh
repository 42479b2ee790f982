# shellcheck shell=bash
save /etc/starling/berlin.toml <<'END'
local.container_runtime = "/bin/true"
nodes = [
    {name = "rack", count = 4, gpu = "H100", gpus = 16, cpus = 64, memory = "1T"},
    {name = "small", count = 2, gpu = "L4", gpus = 4, cpus = 64, memory = "1T"},
]
END
peer berlin --backend local
project
printf '#!/bin/sh\n' | tee learn >act
chmod +x learn act
#: terse
#: file node_address => address.toml
#: after node_address
quietly starling config check address.toml
#: file name: actor-learner => groups.yaml
#: after name: actor-learner
# The sandbox has no container runtime.
prints 'would put learner, actors' starling submit --dry-run groups.yaml
sed -i 's#image: team/simulator, ##' groups.yaml
quietly starling submit --wait groups.yaml
#: file name: client => client.yaml
#: after name: client
quietly starling run --name my-server -- python -m http.server 8000
eventually 'Directory listing' curl -fsS http://127.0.0.1:8000
prints 'Directory listing' starling submit --follow client.yaml
#: before starling data put rows-eu
save rows/rows.csv 1,2,3,4
peer berlin --backend local --region eu
#: covered starling submit coordinator.yaml => simulations/real/system/flower.rs training_over_three_regions
