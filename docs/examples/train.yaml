# A small training loop on one GPU. If it is killed, it resumes from its last checkpoint on another cluster.
# STARLING_BIN is the path of the starling binary, which `starling demo` sets.
name: train
resources: {gpus: 1, gpu: [A100-80G, H100]}
run: |
  export CHECKPOINT_PATH="$CHECKPOINT_PATH/$STARLING_JOB_ID/"
  exec "${STARLING_BIN:-starling}" work train --steps 60 --step-ms 200 --checkpoint-every 5 \
    ${STARLING_LEDGER:+--ledger "$STARLING_LEDGER"}
checkpoint: {path: /tmp/starling-examples/train, every: 1s}
max_runtime: 10m
on_lost_contact: {grace: 10s, then: restart}
