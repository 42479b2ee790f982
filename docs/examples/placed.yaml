# A job with placement constraints: the cheapest H100 in one of two regions, on a cluster with the label net=ib.
name: placed
tenant: research
resources: {gpus: 1, gpu: H100}
communication: none
placement:
  policy: cheapest
  regions: [eu-central, eu-north]
  labels: {net: ib}
run: |
  exec "$STARLING_BIN" work train --steps 20 --step-ms 200 --checkpoint-every 5 \
    ${STARLING_LEDGER:+--ledger "$STARLING_LEDGER"}
checkpoint: auto
max_runtime: 10m
on_lost_contact: {grace: 10s, then: restart}
