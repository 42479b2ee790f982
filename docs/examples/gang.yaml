# A multi-node job with two GPUs per node. Both nodes start together in one cluster, or neither does.
name: gang
priority: high
nodes: 2
resources: {gpus: "A100-80G:2", cpus: 4, memory: 8GiB}
communication: sync
run: |
  echo "rank $RANK of $WORLD_SIZE, GPUs $CUDA_VISIBLE_DEVICES, meets at $MASTER_ADDR:$MASTER_PORT"
  exec "$STARLING_BIN" work train --steps 40 --step-ms 200 --checkpoint-every 5 \
    ${STARLING_LEDGER:+--ledger "$STARLING_LEDGER"}
checkpoint: auto
max_runtime: 10m
on_lost_contact: {grace: 10s, then: restart}
