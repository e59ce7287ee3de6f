{{- define "kv.secret" -}}
{{ .Values.auth.existingSecret | default (printf "%s-store" .Release.Name) }}
{{- end }}

{{/* The secret with users.acl; empty if there are no users. */}}
{{- define "kv.usersSecret" -}}
{{ .Values.users.existingSecret | default (ternary "" (printf "%s-users" .Release.Name) (empty .Values.users.rules)) }}
{{- end }}

{{- define "kv.memoryMi" -}}
{{ mul (regexFind "[0-9]+" .Values.memory | int) (ternary 1024 1 (hasSuffix "Gi" .Values.memory)) }}
{{- end }}

{{/* The nodes' client addresses, which every namespace can resolve. Takes the root and a namespace. */}}
{{- define "kv.endpoints" -}}
{{- $name := (first .).Release.Name }}
{{- range $ordinal := until (int (first .).Values.size) }}
{{- if $ordinal }},{{ end }}{{ $name }}-{{ $ordinal }}.{{ $name }}.{{ last $ }}.svc:6379
{{- end }}
{{- end }}

{{- define "kv.podSecurity" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* What all containers share. The variables serve the node, the hooks, and the tools of "kubectl exec". */}}
{{- define "kv.container" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
env:
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
  - {name: KV_ENDPOINTS, value: "{{ include "kv.endpoints" (list . "$(NAMESPACE)") }}"}
  - {name: KV_PASSWORD_FILE, value: /etc/kv-store/password}
  {{- if .Values.tls.existingSecret }}
  - {name: KV_TLS_CERT, value: /etc/kv-tls/tls.crt}
  - {name: KV_TLS_KEY, value: /etc/kv-tls/tls.key}
  - {name: KV_TLS_CA, value: /etc/kv-tls/ca.crt}
  {{- end }}
{{- end }}

{{- define "kv.accessMounts" -}}
- {name: access, mountPath: /etc/kv-store, readOnly: true}
{{- if .Values.tls.existingSecret }}
- {name: tls, mountPath: /etc/kv-tls, readOnly: true}
{{- end }}
{{- end }}

{{- define "kv.accessVolumes" -}}
- {name: access, secret: {secretName: {{ include "kv.secret" . }}}}
{{- with .Values.tls.existingSecret }}
- {name: tls, secret: {secretName: {{ . }}}}
{{- end }}
{{- end }}
