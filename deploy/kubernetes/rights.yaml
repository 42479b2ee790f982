# What the peer's account may: what its calls need, and no more (simulations/real/kubernetes/deploy.rs holds both together).
apiVersion: v1
kind: ServiceAccount
metadata:
  name: starling
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: starling
rules:
- apiGroups: [batch]
  resources: [jobs]
  verbs: [create, delete, get, list, patch, watch]
# It writes what guards are told, and never reads a Secret.
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
- apiGroups: [""]
  resources: [pods/log]
  verbs: [get]
- apiGroups: [""]
  resources: [events]
  verbs: [list, watch]
# Only for dry runs, which show what the namespace's policies demand of a Job's pods.
- apiGroups: [""]
  resources: [pods]
  verbs: [create]
- apiGroups: [resource.k8s.io]
  resources: [resourceclaimtemplates]
  verbs: [create]
- apiGroups: [scheduling.volcano.sh, scheduling.x-k8s.io]
  resources: [podgroups]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: starling
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: starling
subjects:
- kind: ServiceAccount
  name: starling
---
# Other people's pods count as used, and nodes make the report.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling
rules:
- apiGroups: [""]
  resources: [nodes, pods]
  verbs: [list, watch]
- apiGroups: [resource.k8s.io]
  resources: [resourceclaims, resourceslices]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: starling
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: starling
subjects:
- kind: ServiceAccount
  name: starling
  namespace: starling
