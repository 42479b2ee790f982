# shellcheck shell=bash
save /etc/starling/oslo.toml <<'END'
nodes = [{name = "gpu-1", gpu = "H100", gpus = 8}, {name = "gpu-2", gpu = "H100", gpus = 8}]
health = {command = 'if [ -e "/run/$STARLING_NODE.broken" ]; then echo fan 3 has stopped; exit 1; fi', every = "1s"}
[alerts]
notify_after = "1s"
END
program page <<'END'
#!/bin/sh
cat >>/run/paged
END
save /run/hooks.py <<'END'
from http.server import BaseHTTPRequestHandler, HTTPServer

class Hook(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.path, self.rfile.read(int(self.headers["Content-Length"])), flush=True)
        self.send_response(204)
        self.end_headers()

HTTPServer(("127.0.0.1", 80), Hook).serve_forever()
END
daemon hooks python /run/hooks.py
#: replace https://hooks.example.com => http://127.0.0.1
#: replace https://tickets.example.com => http://127.0.0.1
#: file name = "ops" => ops.toml
#: after name = "ops"
cat ops.toml >>/etc/starling/oslo.toml
peer oslo --backend local
#: before starling node list
touch /run/gpu-2.broken
eventually '^/starling .*node-failed' cat /run/peers/hooks.log
#: file name = "repairs" => repairs.toml
#: after name = "repairs"
cat repairs.toml >>/etc/starling/oslo.toml
touch /run/gpu-1.broken
peer oslo --backend local
eventually '^/hooks/starling .*oslo/gpu-1' cat /run/peers/hooks.log
