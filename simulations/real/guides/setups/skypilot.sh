# shellcheck shell=bash
save /etc/starling/berlin.toml 'nodes = [{name = "a", count = 2, gpu = "H100", gpus = 8, cpus = 64, memory = "1T"}]'
peer berlin --backend local
project
#: file MODEL_SIZE: 1 => task.yaml
#: file use_spot => spot.yaml
#: after use_spot
echo 'run: nvidia-smi' >>spot.yaml
#: file file_mounts => save.yaml
#: file readiness_probe => web.yaml
