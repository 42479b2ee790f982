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
  exec python - <<'END'
  # A Flower node does not recover when its coordinator restarts. An idle connection notices that, and the node is replaced.
  import os, select, signal, socket, subprocess, sys

  address = os.environ["SUPERLINK"]
  while True:
      with socket.create_server(("127.0.0.1", 0)) as free:
          port = free.getsockname()[1]
      command = ["flower-supernode", "--insecure", f"--superlink={address}", f"--port={port}"]
      try:
          with socket.create_connection(address.split(":")) as idle:
              node = subprocess.Popen(command, start_new_session=True)
              while not select.select([idle], [], [], 1)[0]:
                  if node.poll() is not None:
                      sys.exit("the Flower node has exited")
              os.killpg(node.pid, signal.SIGKILL)
              node.wait()
              idle.recv(1)
      except ConnectionResetError:
          break  # The coordinator has ended or is forbidden. The log says which.
  END
