{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "kv.metadata" (dict "root" .) }}
spec:
  podSelector: {matchLabels: {{ include "kv.selector" . }}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {matchLabels: {{ include "kv.selector" . }}}
        - podSelector: {matchLabels: {app: {{ include "kv.name" . }}-hook}}
      ports: [{port: 6379}, {port: 16379}]
    - from: {{ toJson .Values.networkPolicy.clients }}
      ports: [{port: 6379}]
    - from: {{ toJson .Values.networkPolicy.monitors }}
      ports: [{port: 8379}]
{{- end }}
