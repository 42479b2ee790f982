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
#: after --gpu H100 --gpus 4 --anywhere
succeeds
#: after ^starling submit train.sbatch
succeeds
#: after starling slurm sbatch
succeeds
#: before --env MODEL_SIZE=7
sed -i 's/cloud: aws, //; s/A100/H100/' task.yaml
#: before starling service apply
prints '7 on 1 GPUs' starling logs "$(id_of)" --follow
save task.yaml <<'END'
service: {readiness_probe: /, replicas: 1}
resources: {ports: 8080}
run: python -m http.server 8080
END
