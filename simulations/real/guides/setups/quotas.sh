# shellcheck shell=bash
for name in berlin oslo; do
    save /etc/starling/$name.toml 'nodes = [{name = "gpu", count = 4, gpu = "H100", gpus = 8}]'
    peer $name --backend local
done
eventually '^oslo .*H100' starling cluster list
#: after starling tenant show vision
quietly starling run --tenant vision --gpus 8 --max-runtime 1h --wait -- true
#: file [tenant_caps.vision] => caps.toml
#: replace 2030-12-24T08:00:00Z => $(date -d '+30 days' +%FT08:00:00Z)
#: replace ID => "$(starling reservation list --json | jq -r '.reservations[0].id')"
