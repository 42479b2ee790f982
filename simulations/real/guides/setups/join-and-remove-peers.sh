# shellcheck shell=bash
peer berlin
peer oslo
#: replace starling peer token --no-admit => starling peer token --no-admit | tee token
#: replace 0.0.0.0:7420 => 10.0.0.3:7420 --name paris --state-dir /var/lib/paris
#: replace TOKEN => $(<token)
#: background --listen 0.0.0.0:7420
#: after --listen 0.0.0.0:7420
eventually '^paris .*alive' starling cluster list
#: file allowed_tenants => /etc/starling/oslo.toml
#: after allowed_tenants
peer oslo
eventually 'oslo .*never' starling run --dry-run -- true
#: before starling peer connect
sed -i 's/^10.0.0.2 /10.1.0.1 /' /etc/hosts
peer oslo
#: before starling cluster drain oslo
eventually '^oslo .*alive' starling cluster list
