# PyTorch distributed training on 2 nodes with 8 GPUs each. Submit it from the folder that contains train.py.
# See docs/how-to/distributed-training.md.
name: ddp
workdir: .
nodes: 2
resources: {gpus: 8, gpu: H100, cpus: 32, memory: 256G}
run: |
  exec torchrun --nnodes="$STARLING_NODES" --node-rank="$NODE_RANK" --nproc-per-node=8 \
    --master-addr="$MASTER_ADDR" --master-port="$MASTER_PORT" train.py
outputs: [out]
checkpoint: auto
max_runtime: 24h
retries: 2
