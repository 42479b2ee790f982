# shellcheck shell=bash
# bad-nodes.sh goes on from here, and checks that the webhooks are called.
save /etc/starling/oslo.toml <<'END'
nodes = [{name = "gpu-1", gpu = "H100", gpus = 8}, {name = "gpu-2", gpu = "H100", gpus = 8}]
[alerts]
notify_after = "1s"
END
program page <<'END'
#!/bin/sh
cat >>/run/paged
END
program mail-user <<'END'
#!/bin/sh
cat >>/run/mailed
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
project
#: replace https://hooks.example.com => http://127.0.0.1
#: replace http://alertmanager:9093 => http://127.0.0.1
#: file name = "ops" => ops.toml
#: file name = "alertmanager" => alertmanager.toml
#: after name = "alertmanager"
cat ops.toml alertmanager.toml >>/etc/starling/oslo.toml
peer oslo --backend local
#: file name = "mail" => mail.toml
#: after name = "mail"
cat mail.toml >>/etc/starling/oslo.toml
peer oslo --backend local
#: after starling run --notify
eventually succeeded cat /run/mailed
