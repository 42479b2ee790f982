# shellcheck shell=bash
save /etc/starling/berlin.toml 'price_per_gpu_hour = 2.5'
peer berlin
quietly starling run --tenant vision --gpus 8 --max-runtime 1h --wait -- sleep 1
for day in {10..28}; do echo "2026-06-${day}T08:00:00Z,2026-06-${day}T18:00:00Z,64,H100"; done | sed '1i start,end,gpus,gpu_type' >trace.csv
program sacct <<'END'
#!/bin/bash
echo 'JobID|Submit|Start|ElapsedRaw|AllocTRES|Account|Partition|QOS|State'
for day in {10..28}; do
    echo "$day|2026-06-${day}T07:00:00|2026-06-${day}T08:00:00|36000|cpu=8,gres/gpu:a100=64,gres/gpu=64|vision|gpu|normal|COMPLETED"
done
END
