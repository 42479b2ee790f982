# shellcheck shell=bash
# Like vLLM, it knows its model only by --served-model-name or else by its path, and reads only bodies that are marked as JSON.
program vllm <<'END'
#!/usr/bin/env python3
import argparse, http.server, json, pathlib

parser = argparse.ArgumentParser()
for name in "verb", "model", "--host", "--port":
    parser.add_argument(name)
parser.add_argument("--served-model-name", nargs="+")
given = parser.parse_args()
weights = pathlib.Path(given.model, "weights").read_text()

class Handler(http.server.BaseHTTPRequestHandler):
    def answer(self, status, body=None):
        text = json.dumps(body, separators=(",", ":")).encode() if body else b""
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def do_GET(self):
        self.answer(200 if self.path == "/health" else 404)

    def do_POST(self):
        model = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["model"]
        if self.headers["Content-Type"] != "application/json":
            self.answer(400, {"error": "the body is not marked as JSON"})
        elif self.path != "/v1/chat/completions" or model not in (given.served_model_name or [given.model]):
            self.answer(404, {"error": "no such path or model"})
        else:
            choice = {"index": 0, "message": {"role": "assistant", "content": weights}}
            self.answer(200, {"object": "chat.completion", "model": model, "choices": [choice]})

http.server.ThreadingHTTPServer((given.host, int(given.port)), Handler).serve_forever()
END
save model/weights Hello
save better-model/weights Welcome
#: file listen = "127.0.0.1:7430" => /etc/starling/oslo.toml
#: after listen = "127.0.0.1:7430"
peer oslo
#: file name: chat => chat.yaml
#: file utilization: 0.5 => scale.yaml
#: after utilization: 0.5
# variant FILE: the service file is valid with that line in place of its own.
variant() { { grep -v "^$(cut -d: -f1 "$1"):" chat.yaml && cat "$1"; } | quietly starling service apply - --dry-run; }
variant scale.yaml
#: file first_byte_timeout => probes.yaml
#: after first_byte_timeout
variant probes.yaml
#: file job:train@latest => files.yaml
#: after job:train@latest
quietly starling run --name train --checkpoint ./results --wait -- sh -c 'mkdir -p results && echo Hi >results/weights'
variant files.yaml
