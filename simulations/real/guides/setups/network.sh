# shellcheck shell=bash
needs tinyproxy
peer berlin
peer oslo
#: replace TOKEN => $(<token)
#: file udp = false => starling.toml
#: replace USER:PASSWORD => ada:secret
#: before export HTTPS_PROXY
echo '127.0.0.1 proxy.example.org' >>/etc/hosts
printf '%s\n' 'Port 3128' 'BasicAuth ada secret' 'ConnectPort 443' 'ConnectPort 7420' >tinyproxy.conf
daemon proxy tinyproxy -d -c tinyproxy.conf
# The site's firewall would forward port 443 to this one.
save forward.py <<'END'
import asyncio

async def copy(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()

async def forward(reader, writer):
    answers, onward = await asyncio.open_connection("10.0.0.1", 7420)
    await asyncio.gather(copy(reader, onward), copy(answers, writer))

async def main():
    await (await asyncio.start_server(forward, "10.0.0.1", 443)).serve_forever()

asyncio.run(main())
END
daemon forward python forward.py
eventually '10.0.0.1:443' ss -ltn
eventually ':3128' ss -ltn
quietly sh -c 'starling peer token >token'
#: replace --config starling.toml => --config starling.toml --name site --state-dir /var/lib/site --listen 10.0.0.4
#: background berlin.example.org:443$
#: after berlin.example.org:443$
unset HTTPS_PROXY
eventually '^site .*alive' starling cluster list
prints 'CONNECT berlin.example.org:443' cat /run/peers/proxy.log
#: file advertise = => /etc/starling/berlin.toml
#: file [bandwidth] => bandwidth.toml
#: file dscp_control => dscp.toml
#: after advertise =
peer berlin
for name in oslo site; do eventually "^$name .*alive" starling cluster list; done
#: untested sysctl => it needs root, and changes only the kernel
#: after dscp_control
cat bandwidth.toml dscp.toml >>/etc/starling/berlin.toml
peer berlin
