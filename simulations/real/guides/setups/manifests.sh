# shellcheck shell=bash
# The cluster accepts images, but starts no container.
save /etc/starling/berlin.toml <<'END'
local.container_runtime = "/bin/true"
nodes = [{name = "a", count = 2, gpu = "H100", gpus = 8, cpus = 64, memory = "1T"}]
END
peer berlin --backend local
project
ln -s /checkout/docs .
save pytorchjob.yaml <<'END'
apiVersion: kubeflow.org/v1
kind: PyTorchJob
metadata: {name: train}
spec:
  pytorchReplicaSpecs:
    Master:
      template: {spec: {containers: [{name: pytorch, image: "registry.example.com/train:1", command: [torchrun, -m, train]}]}}
    Worker:
      template: {spec: {containers: [{name: pytorch, image: "registry.example.com/train:1", command: [torchrun, -m, train]}]}}
END
#: file name: finetune => job.yaml
#: file persistentVolumeClaim => volumes.yaml
#: after persistentVolumeClaim
{ cat job.yaml && echo '          volumeMounts: [{name: corpus, mountPath: /corpus}]' && sed 's/^/      /' volumes.yaml; } >claim.yaml
prints 'would be refused: .*[Kk]ubernetes' sh -c 'starling submit --dry-run claim.yaml || true'
