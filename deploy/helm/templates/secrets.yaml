{{- if not .Values.auth.existingSecret }}
{{- $name := include "kv.secret" . }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- $oldPassword := get $old "password" | b64dec }}
{{- $password := .Values.auth.password | default $oldPassword | default (randAlphaNum 32) }}
{{- $previous := ternary (get $old "previous-password" | b64dec) $oldPassword (eq $password $oldPassword) }}
{{- $previous = ternary $previous "" (or .Values.auth.acceptPrevious (ne $password $oldPassword)) -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  annotations: {helm.sh/resource-policy: keep}  # as Kubernetes keeps the volumes
data:
  password: {{ b64enc $password | quote }}
  previous-password: {{ b64enc $previous | quote }}
  accepted-passwords: {{ printf "%s\n%s\n" $password $previous | b64enc | quote }}
  cluster-secret: {{ get $old "cluster-secret" | default (randAlphaNum 64 | b64enc) | quote }}
{{- end }}
{{- with .Values.users.rules }}
---
apiVersion: v1
kind: Secret
metadata: {name: {{ include "kv.usersSecret" $ }}}
data:
  users.acl: {{ join "\n" . | printf "%s\n" | b64enc | quote }}
{{- end }}
