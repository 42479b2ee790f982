# Lets the peer run a tenant's jobs in that tenant's own namespace (docs/how-to/kubernetes.md). Apply it once for each:
#
#   kubectl apply -n NAMESPACE -f deploy/kubernetes/tenant.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-tenant
rules:
- apiGroups: [batch]
  resources: [jobs]
  verbs: [create, delete, get, patch]
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
- apiGroups: [""]
  resources: [pods/log]
  verbs: [get]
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
# A RoleBinding grants the role above in its own namespace only.
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: starling
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: starling-tenant
subjects:
- kind: ServiceAccount
  name: starling
  namespace: starling
---
# With several namespaces, the peer keeps one watch over all of them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: starling-watch
rules:
- apiGroups: [batch]
  resources: [jobs]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [events]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: starling-watch
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: starling-watch
subjects:
- kind: ServiceAccount
  name: starling
  namespace: starling
