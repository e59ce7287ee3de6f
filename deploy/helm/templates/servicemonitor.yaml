{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.serviceMonitor.labels }}
spec:
  selector: {matchLabels: {app: {{ .Release.Name }}}}
  endpoints:
    - port: http
      basicAuth:
        username: {name: {{ .Release.Name }}-metrics, key: user}
        password: {name: {{ include "kv.secret" . }}, key: password}
      {{- with .Values.tls.existingSecret }}
      scheme: https
      tlsConfig:
        ca: {secret: {name: {{ . }}, key: ca.crt}}
        serverName: {{ $.Release.Name }}-store.{{ $.Release.Namespace }}.svc
      {{- end }}
---
# Prometheus takes even a user's name only from a secret.
apiVersion: v1
kind: Secret
metadata: {name: {{ .Release.Name }}-metrics}
data: {user: {{ b64enc "default" }}}
{{- end }}
