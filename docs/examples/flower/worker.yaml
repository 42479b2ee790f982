name: worker-eu
data: rows-eu
connect: {SUPERLINK: "coordinator:8000"}
retries: 5
env:
  FLWR_TELEMETRY_ENABLED: 0
  FLWR_DISABLE_UPDATE_CHECK: 1
  FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION: 1
  no_proxy: 127.0.0.1
run: |
  export FLWR_HOME="$PWD/.flwr"
  port=$(python -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
  # A node exits with 0 when a restarted coordinator does not know it.
  while :; do flower-supernode --insecure --superlink "$SUPERLINK" --port "$port" || exit; done
