name: ray
workdir: .
nodes: 2
resources: {cpus: 1}
ends_with: 0
checkpoint: ./results
outputs: [results]
secrets: [RAY_AUTH_TOKEN]
env: {RAY_AUTH_MODE: token, RAY_USAGE_STATS_ENABLED: 0}
run: |
  set -e
  export RAY_ADDRESS="$MASTER_ADDR:$MASTER_PORT"
  node="--num-cpus=1 --object-store-memory=200000000"
  if [ "$NODE_RANK" = 0 ]; then
    ray start --head --node-ip-address="$MASTER_ADDR" --port="$MASTER_PORT" --include-dashboard=false $node
    exec python train.py
  fi
  until python -c "import socket; socket.create_connection(('$MASTER_ADDR', $MASTER_PORT))" 2>/dev/null; do sleep 1; done
  exec ray start --address="$RAY_ADDRESS" --block $node
