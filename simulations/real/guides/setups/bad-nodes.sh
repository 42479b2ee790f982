# shellcheck shell=bash
program ssh <<'END'
#!/bin/sh
if [ -e "/run/$1.broken" ]; then echo fan 3 has stopped; exit 1; fi
END
#: continues alerts
#: replace https://tickets.example.com => http://127.0.0.1
#: file [health] => health.toml
#: after [health]
echo 'every = "1s"' | cat health.toml - >>/etc/starling/oslo.toml
peer oslo --backend local
#: before starling node list
touch /run/gpu-2.broken
eventually '^/starling .*node-failed' cat /run/peers/hooks.log
eventually '^/api/v2/alerts .*StarlingIncident' cat /run/peers/hooks.log
#: after --network
quietly starling node uncordon oslo/gpu-2
#: file name = "repairs" => repairs.toml
#: after name = "repairs"
cat repairs.toml >>/etc/starling/oslo.toml
touch /run/gpu-1.broken
peer oslo --backend local
eventually '^/hooks/starling .*oslo/gpu-1' cat /run/peers/hooks.log
