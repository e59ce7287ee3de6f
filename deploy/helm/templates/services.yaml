# Applications connect here. A node that is not ready gets no new connections.
apiVersion: v1
kind: Service
metadata: {name: {{ .Release.Name }}-store}
spec:
  selector: {app: {{ .Release.Name }}}
  ports: [{name: clients, port: 6379}]
---
# This gives each node its name.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {app: {{ .Release.Name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # nodes have to find each other before they are ready
  selector: {app: {{ .Release.Name }}}
  ports: [{name: clients, port: 6379}, {name: nodes, port: 16379}, {name: http, port: 8379}]
---
# A drain takes one node at a time. Unlike maxUnavailable, this also holds after a "kubectl scale".
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ .Release.Name }}}
spec:
  minAvailable: {{ sub .Values.size 1 }}
  selector: {matchLabels: {app: {{ .Release.Name }}}}
