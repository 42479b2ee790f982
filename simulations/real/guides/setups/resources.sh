# shellcheck shell=bash
save /etc/starling/berlin.toml <<'END'
gpu_driver = "570.86"
cuda = "12.8"
nodes = [{name = "a", gpu = "H100", gpus = 8, cpus = 64, memory = "1T"}]
END
peer berlin --backend local
project embed.py
#: file min_cuda => job.yaml
#: file gpu_driver => versions.toml
#: after gpu_driver
quietly starling config check versions.toml
#: after --gpus 0.25
succeeds
#: file set_per_process_memory_fraction => fraction.py
#: after set_per_process_memory_fraction
sed -i '1i import os, types; torch = types.SimpleNamespace(cuda=types.SimpleNamespace(set_per_process_memory_fraction=print))' fraction.py
prints '^0.25' starling run --gpus 0.25 --follow -- python fraction.py
#: file policy: green => green.yaml
#: after policy: green
quietly starling submit --wait green.yaml
