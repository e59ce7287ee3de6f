# Applications connect here. A node that is not ready gets no new connections.
apiVersion: v1
kind: Service
{{ include "kv.metadata" (dict "root" . "suffix" "-store" "annotations" (.Values.service).annotations) }}
spec:
  selector: {{ include "kv.selector" . }}
  ports: [{name: clients, port: 6379, targetPort: clients}]  # by name, so other pods with the label get nothing
---
# This gives each node its name.
apiVersion: v1
kind: Service
{{ include "kv.metadata" (dict "root" . "labels" (include "kv.selector" . | fromYaml)) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # nodes have to find each other before they are ready
  selector: {{ include "kv.selector" . }}
  ports: [{name: clients, port: 6379}, {name: nodes, port: 16379}, {name: http, port: 8379}]
---
# A drain takes one node at a time. Unlike maxUnavailable, this also holds after a "kubectl scale".
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "kv.metadata" (dict "root" .) }}
spec:
  minAvailable: {{ sub .Values.size 1 }}
  selector: {matchLabels: {{ include "kv.selector" . }}}
