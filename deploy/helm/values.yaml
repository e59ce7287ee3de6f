# docs/KUBERNETES.md has a command for each operation. The chart refuses unknown values, and reads no "global" ones.
# Its pods pass the "restricted" Pod Security Standard.

# The StatefulSet has the release's name, and the service for applications is NAME-store. As a dependency of
# another chart, set one of these before the first install. "helm upgrade" refuses a later change.
nameOverride: ""  # NAME is RELEASE-THIS, or RELEASE if that contains this
fullnameOverride: ""  # NAME is this

# The number of nodes: 3 tolerate one failure, and 5 two.
size: 3

# Version 0.10.0 or later. No registry has it: build it, and load or push it.
image: kv-store
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Of each node. --max-memory is three quarters of the memory: the rest is for the script worker,
# scheduled backups and the tools.
cpu: "1"
memory: 1Gi
maxMemoryPolicy: noeviction
# Further requests and limits, such as {limits: {cpu: 2}}. They take precedence over cpu and memory.
resources: {}

# Each node's volume. Kubernetes does not let an upgrade change these. The size is enough for the
# default memory and eight backups: see "The size of a disk" in docs/MACHINES.md.
storage:
  size: 8Gi
  className: ""  # the cluster's default

auth:
  # The password of the user "default". If empty, one is generated, and upgrades keep it.
  # After a change, the old one works until the next upgrade, and for 24 hours at most.
  password: ""
  # Instead: a secret of yours, with the keys "password" and "cluster-secret". Argo CD and
  # "helm template" need this: they can't look up the generated one, so each run would replace it.
  # For a release that Helm has installed, name its generated secret, NAME-store.
  existingSecret: ""

# More users, as lines of an ACL file, such as "user app on >PASSWORD ~app:* &* +@all -@admin".
# Each install, upgrade and rollback sets them, and deletes a user whose line is gone. Other users stay.
# Leave the user "default" on: the ServiceMonitor and the tools in the pods log in with it.
# The job that sets them waits four minutes for the cluster. If a restore takes longer, run "helm upgrade" after it.
users:
  rules: []
  existingSecret: ""  # instead: a secret of yours, with the key "users.acl"

# A secret with tls.crt, tls.key and ca.crt, as cert-manager makes it, turns on TLS. The certificate
# must be for servers and clients, and name *.NAME.NAMESPACE.svc and NAME-store.NAMESPACE.svc.
tls:
  existingSecret: ""

backups:
  every: ""  # such as 6h
  keep: 8
  # Where they go: a volume that all nodes can write, such as {persistentVolumeClaim: {claimName: x}}.
  # If empty, each stays on the volume of the node that made it.
  volume: {}

# A new cluster begins with this backup. A node that has other data, or finds it, refuses to start.
restore:
  file: ""  # its path in the volume. Empty: no restore
  volume: {}  # one that all nodes can read at once: ReadWriteMany or ReadOnlyMany
  # Or {emptyDir: {}}, which one of extraInitContainers fills: it is the volume "restore".

serviceMonitor:
  enabled: false
  labels: {}  # by which your Prometheus selects it

# Only nodes and hooks reach the peer port. The lists are peers of a NetworkPolicy; empty means anybody.
networkPolicy:
  enabled: false
  clients: []
  monitors: []  # of the HTTP port

# More flags for each node: see kv-store-server --help.
extraArgs: []

# Additions to the nodes' pods, as Kubernetes spells them. The first three are for the node's container.
# Your containers may mount the volume "data", and "backups" if backups.volume is set.
# Strings in these lists may hold templates, such as "{{ .Release.Name }}".
extraEnv: []
extraEnvFrom: []
extraVolumeMounts: []
extraVolumes: []
extraContainers: []
extraInitContainers: []
serviceAccountName: ""  # one of yours, as for a cloud's workload identity

# Each field replaces the chart's, and "" removes it. So does null, but Helm drops that from a parent
# chart's values.yaml, and Helm 3 forgets it at --reuse-values. Both contexts also apply to the hooks.
# The chart's are runAsNonRoot, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy and seccompProfile.
# OpenShift assigns the ids itself: there, set {runAsUser: "", fsGroup: ""}.
podSecurityContext: {}
# The chart's are allowPrivilegeEscalation: false, readOnlyRootFilesystem: true and capabilities: {drop: [ALL]}.
securityContext: {}

# Where pods run. These three, and a nodeAffinity, also apply to the hooks' jobs.
nodeSelector: {}
tolerations: []
priorityClassName: ""
# The chart prefers different machines for the nodes, unless this has a podAntiAffinity.
affinity: {}
# If empty, the chart prefers different zones. A constraint without a labelSelector counts the nodes.
topologySpreadConstraints: []

commonLabels: {}  # of all objects and pods
commonAnnotations: {}  # of all objects
podLabels: {}  # of the nodes' pods
podAnnotations: {}
service:
  annotations: {}  # of NAME-store

# The jobs that run around an install, an upgrade and a rollback.
hooks:
  resources: {}  # over 100m of CPU and 128Mi of memory. Also of the init container before-start
  podLabels: {}
  podAnnotations: {}  # such as one that keeps a service mesh's sidecar out
