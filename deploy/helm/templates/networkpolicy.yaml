{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: {{ .Release.Name }}}
spec:
  podSelector: {matchLabels: {app: {{ .Release.Name }}}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: {{ .Release.Name }}}}}]
      ports: [{port: 6379}, {port: 16379}]
    - from: [{podSelector: {matchLabels: {app: {{ .Release.Name }}-hook}}}]
      ports: [{port: 6379}]
    - from: {{ toJson .Values.networkPolicy.clients }}
      ports: [{port: 6379}]
    - from: {{ toJson .Values.networkPolicy.monitors }}
      ports: [{port: 8379}]
{{- end }}
