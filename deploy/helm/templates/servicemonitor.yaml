{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "kv.metadata" (dict "root" . "labels" .Values.serviceMonitor.labels) }}
spec:
  selector: {matchLabels: {{ include "kv.selector" . }}}
  endpoints:
    - port: http
      basicAuth:
        username: {name: {{ include "kv.name" . }}-metrics, key: user}
        password: {name: {{ include "kv.secret" . }}, key: password}
      {{- with .Values.tls.existingSecret }}
      scheme: https
      tlsConfig:
        ca: {secret: {name: {{ . }}, key: ca.crt}}
        serverName: {{ include "kv.name" $ }}-store.{{ $.Release.Namespace }}.svc
      {{- end }}
---
# Prometheus takes even a user's name only from a secret.
apiVersion: v1
kind: Secret
{{ include "kv.metadata" (dict "root" . "suffix" "-metrics") }}
data: {user: {{ b64enc "default" }}}
{{- end }}
