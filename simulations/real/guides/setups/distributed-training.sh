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
printf '#!/bin/sh\n' >train.sh
chmod +x train.sh
#: file name: ddp => torchrun.yaml
#: after name: ddp
grep -v '^#' /checkout/docs/examples/torchrun.yaml | cmp - torchrun.yaml
#: file name: sharded => sharded.yaml
#: after name: sharded
quietly starling submit --wait sharded.yaml
#: file name: large => large.yaml
#: after name: large
quietly starling submit --wait large.yaml
#: covered openssl rand => simulations/real/system/ray.rs real_ray_trains_on_two_agents
