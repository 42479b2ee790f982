name: coordinator
workdir: .
checkpoint: ./results
outputs: [results]
env:
  FLWR_TELEMETRY_ENABLED: 0
  FLWR_DISABLE_UPDATE_CHECK: 1
  FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION: 1
  no_proxy: 127.0.0.1
run: |
  export FLWR_HOME="$PWD/.flwr"
  mkdir -p .flwr
  printf '[superlink.here]\naddress = "127.0.0.1:8000"\ninsecure = true\n' >.flwr/config.toml
  flower-superlink --insecure --port 8000 >superlink.log 2>&1 &
  until python -c 'import socket; socket.create_connection(("127.0.0.1", 8000))' 2>/dev/null; do
    kill -0 $! || { cat superlink.log; exit 1; }
    sleep 1
  done
  flwr run app here --stream
  test -e results/weights.txt
