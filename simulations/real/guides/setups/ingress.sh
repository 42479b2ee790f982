# shellcheck shell=bash
#: continues services
#: file listen = "0.0.0.0:7430" => /etc/starling/oslo.toml
#: before listen = "0.0.0.0:7430"
quietly starling service apply chat.yaml --wait
#: after listen = "0.0.0.0:7430"
echo "10.0.0.9 $(uname -n)" >>/etc/hosts
peer oslo
eventually 'is ready at' starling service show chat
#: before KEY=$(starling key add chat)
pasted=$(starling service show chat | sed -n '/^  KEY=/,/^$/p')
prints '^HTTP/1.1 200 OK' env -u KEY sh -c "$pasted"
prints 'does not match pinned' sh -c "${pasted/sha256\/\//sha256//A} || true"
cp /var/lib/oslo/ingress.crt .
#: replace oslo.example.org => localhost
#: covered openai.OpenAI => deploy/test.d/real_model.py openai.OpenAI
#: file domain = => domain.toml
#: after domain =
quietly starling config check domain.toml
