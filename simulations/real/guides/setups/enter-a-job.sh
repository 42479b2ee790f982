# shellcheck shell=bash
needs ssh rsync
peer berlin
project
mkdir src ~/.ssh
program nvidia-smi <<'END'
#!/bin/sh
echo "GPU $CUDA_VISIBLE_DEVICES"
END
quietly starling run --name train --nodes 2 --gpus 1 --workdir . -- sh -c "mkdir -p runs; touch runs/0; exec python -m http.server \$((6006 + RANK))"
eventually runs curl -fsS http://127.0.0.1:6006
eventually '^runs$' starling exec train --rank 1 -- ls
#: after starling shell
starling shell -- true >../said 2>&1
if grep warning: ../said; then false; fi
#: background port-forward
#: after port-forward
eventually runs curl -fsS http://127.0.0.1:16006
