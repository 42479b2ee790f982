# A small training loop on one GPU. If it is killed, it resumes from its last checkpoint on another cluster.
# `work train` saves into CHECKPOINT_PATH and commits every five steps.
name: train
resources: {gpus: 1, gpu: [A100-80G, H100]}
run: |
  exec "$STARLING_BIN" work train --steps 60 --step-ms 200 --checkpoint-every 5 \
    ${STARLING_LEDGER:+--ledger "$STARLING_LEDGER"}
checkpoint: auto
max_runtime: 10m
on_lost_contact: {grace: 10s, then: restart}
