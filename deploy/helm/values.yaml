# deploy/README.md ("Kubernetes") has a command for each operation.

# The number of nodes: 3 tolerate one failure, and 5 two.
size: 3

# Version 0.9.0 or later. No registry has it: build it, and load or push it.
image: kv-store
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Of each node. --max-memory is three quarters of the memory: the rest is for the script worker,
# scheduled backups and the tools.
cpu: "1"
memory: 1Gi
maxMemoryPolicy: noeviction

# Each node's volume. Kubernetes does not let an upgrade change these.
storage:
  size: 8Gi
  className: ""  # the cluster's default

auth:
  # The password of the user "default". If empty, one is generated, and upgrades keep it.
  password: ""
  # Whether the password from before the last change still works after later upgrades. Set it to
  # false once all clients have the new one.
  acceptPrevious: true
  # Instead: a secret of yours, with the keys "password" and "cluster-secret". Argo CD and
  # "helm template" need this: they can't look up the generated one, so each run would replace it.
  existingSecret: ""

# More users, as lines of an ACL file, such as "user app on >PASSWORD ~app:* &* +@all -@admin".
# An upgrade sets them again, and leaves other users alone. Until the first, a restore has the backup's.
# A user whose line you remove stays, and is the problem ACL_FILE until you send ACL DELUSER.
users:
  rules: []
  existingSecret: ""  # instead: a secret of yours, with the key "users.acl"

# A secret with tls.crt, tls.key and ca.crt, as cert-manager makes it, turns on TLS. The certificate
# must be for servers and clients, and name *.RELEASE.NAMESPACE.svc and RELEASE-store.NAMESPACE.svc.
tls:
  existingSecret: ""

backups:
  every: ""  # such as 6h
  keep: 8
  # Where they go: a volume that all nodes can write, such as {persistentVolumeClaim: {claimName: x}}.
  # If empty, each stays on the volume of the node that made it.
  volume: {}

# A new cluster begins with this backup. Nodes that have data, or find a cluster, ignore it.
restore:
  file: ""  # its path in the volume. Empty: no restore
  volume: {}  # one that all nodes can read at once: ReadWriteMany or ReadOnlyMany

serviceMonitor:
  enabled: false
  labels: {}  # by which your Prometheus selects it

# Only the nodes reach each other's port. The lists are peers of a NetworkPolicy; empty means anybody.
networkPolicy:
  enabled: false
  clients: []
  monitors: []  # of the HTTP port

# More flags for each node: see kv-store-server --help.
extraArgs: []
nodeSelector: {}
tolerations: []
