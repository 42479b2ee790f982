# docs/how-to/kubernetes.md is the guide.

# Required: your build of deploy/Containerfile. It is the peer, and the supervisor in every job's pods.
image: ""
# The image of jobs that name none.
jobImage: docker.io/library/debian:stable-slim
# Names of Secrets for the images of the peer and of jobs.
pullSecrets: []

# The name of a Secret whose key `join` is TOKEN@HOST:PORT. Without it, the peer starts a new mesh.
joinSecret: ""

# What the peer may read outside its namespace: `cluster` (nodes, pods and devices), `nodes`, or `namespace` (nothing).
rights: cluster

# How users (TCP 7421) and other clusters (UDP and TCP 7420) reach the peer.
service:
  type: ClusterIP
  annotations: {}
  # With type NodePort, the ports on every node.
  nodePorts: {api: 30421, peers: 30420}

# The peer's volume. These cannot change after the installation; expand the claim instead.
storage:
  size: 100Gi
  className: ""
  # Asks for a ReadWriteMany volume, from which pods mount their datasets.
  shared: false

# Any settings of docs/reference/config.md, as YAML. They override those that the chart makes.
config: {}
# Further files for /etc/starling by name, such as a pod template.
files: {}

# The peer's own pod.
resources:
  requests: {cpu: 100m, memory: 512Mi}
priorityClassName: ""
nodeSelector: {}
tolerations: []
