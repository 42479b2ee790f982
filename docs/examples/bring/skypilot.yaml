# A SkyPilot task that runs torchrun on two nodes, with either of two GPU models.
name: pretrain
num_nodes: 2
resources:
  accelerators: {A100-80GB: 2, H100: 2}
  cpus: 8+
  memory: 64+
  use_spot: true
envs:
  STEPS: 1000
setup: |
  python -m venv .venv && .venv/bin/pip install -r requirements.txt
run: |
  head=$(echo "$SKYPILOT_NODE_IPS" | head -n1)
  exec .venv/bin/torchrun --nnodes="$SKYPILOT_NUM_NODES" --node-rank="$SKYPILOT_NODE_RANK" \
    --nproc-per-node="$SKYPILOT_NUM_GPUS_PER_NODE" --rdzv-endpoint="$head:29500" train.py --steps "$STEPS"
