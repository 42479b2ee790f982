# Fine-tunes DistilGPT2 on 2 nodes with one GPU each. Submit it from this folder.
# See docs/how-to/fine-tune.md.
name: finetune
workdir: .
nodes: 2
resources: {gpus: 1, memory: 4G}
env: {STEPS: "20"}
run: |
  exec torchrun --nnodes="$STARLING_NODES" --node-rank="$NODE_RANK" --nproc-per-node=1 \
    --master-addr="$MASTER_ADDR" --master-port="$MASTER_PORT" train.py --steps "$STEPS"
checkpoint: ./checkpoints
outputs: [model]
retries: 2
