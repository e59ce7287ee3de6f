{{- if not .Values.auth.existingSecret }}
{{- $name := include "kv.secret" . }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- $oldPassword := get $old "password" | b64dec }}
{{- $password := .Values.auth.password | default $oldPassword | default (randAlphaNum 32) }}
{{- $previous := ternary (get $old "previous-password" | b64dec) $oldPassword (eq $password $oldPassword) }}
{{- $previous = ternary $previous "" (or .Values.auth.acceptPrevious (ne $password $oldPassword)) -}}
apiVersion: v1
kind: Secret
{{- /* It stays, as Kubernetes keeps the volumes. So it can also become auth.existingSecret. */}}
{{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
{{ include "kv.metadata" (dict "root" . "suffix" "-store" "annotations" $keep) }}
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
{{ include "kv.metadata" (dict "root" $ "suffix" "-users") }}
data:
  users.acl: {{ join "\n" . | printf "%s\n" | b64enc | quote }}
{{- end }}
