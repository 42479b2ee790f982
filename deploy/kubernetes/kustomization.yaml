# Starling's peer in front of this Kubernetes cluster: kubectl apply -k deploy/kubernetes (docs/how-to/kubernetes.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: starling
resources:
- namespace.yaml
- rights.yaml
- peer.yaml
configMapGenerator:
- name: starling
  files: [starling.toml]
