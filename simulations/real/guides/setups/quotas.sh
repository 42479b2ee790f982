# shellcheck shell=bash
for name in berlin oslo; do
    printf '%s\n' 'price_per_gpu_hour = 2.5' 'nodes = [{name = "gpu", count = 4, gpu = "H100", gpus = 8}]' | save /etc/starling/$name.toml
    peer $name --backend local
done
eventually '^oslo .*H100' starling cluster list
for day in {10..28}; do echo "2026-06-${day}T08:00:00Z,2026-06-${day}T18:00:00Z,64,H100"; done | sed '1i start,end,gpus,gpu_type' >trace.csv
#: after starling tenant show vision
quietly starling run --tenant vision --gpus 8 --max-runtime 1h --wait -- sleep 1
#: file [tenant_caps.vision] => caps.toml
#: replace 2030-12-24T08:00:00Z => $(date -d '+30 days' +%FT08:00:00Z)
#: replace ID => "$(starling reservation list --json | jq -r '.reservations[0].id')"
#: file kind: Tenant => mesh/all.yaml
#: after kind: Tenant
starling apply mesh
