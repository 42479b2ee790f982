# shellcheck shell=bash
save /etc/starling/berlin.toml 'nodes = [{name = "a", count = 2, gpu = "H100", gpus = 8, cpus = 64, memory = "1T"}]'
peer berlin --backend local
project
cp /checkout/docs/examples/bring/* .
cp train.py /tmp
save task.yaml <<'END'
resources: {cloud: aws, accelerators: "A100:1"}
envs: {MODEL_SIZE: 1}
run: echo "$MODEL_SIZE on $SKYPILOT_NUM_GPUS_PER_NODE GPUs"
END
#: after ^starling submit train.sbatch
succeeds
#: after --gpu H100 --gpus 4 --anywhere
succeeds
