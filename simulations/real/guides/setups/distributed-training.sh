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
# simulations/real/frameworks/torchrun.rs runs the same file with PyTorch.
program torchrun <<'END'
#!/bin/sh
[ "$1 $2 $3" = "--nnodes=2 --node-rank=$RANK --nproc-per-node=8" ] || exit
[ "$RANK" != 0 ] || exec python train.py
END
printf '#!/bin/sh\n' | tee train.sh learn >act
chmod +x train.sh learn act
#: file name: ddp => torchrun.yaml
#: after name: ddp
grep -v '^#' /checkout/docs/examples/torchrun.yaml | cmp - torchrun.yaml
#: file name: large => large.yaml
#: after name: large
quietly starling submit --wait large.yaml
#: covered openssl rand => simulations/real/system/ray.rs real_ray_trains_on_two_agents
#: file name: sweep => sweep.yaml
#: replace 0-499%50 => 0-2%2
#: after name: sweep
quietly starling submit --wait sweep.yaml
ID=$(id_of sweep)
#: inline starling jobs --array ID
#: inline starling logs ID
#: inline starling wait ID
#: replace ID => $ID
#: before starling run --name tune
save tune.py 'import sys; print("starling-metrics: loss=" + sys.argv[2])'
#: file name: grid => grid.yaml
#: after name: grid
quietly starling submit --wait --sweep lr=0.1 grid.yaml
#: file after: [ => after.yaml
#: after after: [
sed -i "s/abcd2345/$(id_of large)/; s/efgh4567.3/$ID.1/; \$a run: 'true'" after.yaml
quietly starling submit --wait after.yaml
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
