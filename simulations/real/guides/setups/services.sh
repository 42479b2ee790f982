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
#: file listen = "0.0.0.0:7430" => /etc/starling/oslo.toml
#: after listen = "0.0.0.0:7430"
echo "10.0.0.9 $(uname -n)" >>/etc/hosts
peer oslo
eventually 'is ready at' starling service show chat
#: inline starling service show chat
#: before starling key add chat --name web
pasted=$(starling service show chat | sed -n '/^  KEY=/,/^$/p')
prints '^HTTP/1.1 200 OK' env -u KEY sh -c "$pasted"
prints 'does not match pinned' sh -c "${pasted/sha256\/\//sha256//A} || true"
