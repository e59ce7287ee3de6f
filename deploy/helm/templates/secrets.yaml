{{- if not .Values.auth.existingSecret }}
{{- $name := include "kv.secret" . }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- $oldPassword := get $old "password" | b64dec }}
{{- $password := .Values.auth.password | default $oldPassword | default (randAlphaNum 32) }}
{{- $accepted := list $password }}
{{- /*
Only the revision that changes the password accepts the old one too. The expiry is a point in time, so
a rollback to this revision does not extend it. Nodes of level 11 need the line without an expiry, because
an upgrade may change the password while they still run.
*/}}
{{- if and $oldPassword (ne $password $oldPassword) }}
{{- $expiry := dateInZone "2006-01-02T15:04:05Z" (now | dateModify "24h") "UTC" }}
{{- $accepted = list $password $oldPassword (printf "%s expires=%s" $oldPassword $expiry) }}
{{- end -}}
apiVersion: v1
kind: Secret
{{- /* It stays, as Kubernetes keeps the volumes. So it can also become auth.existingSecret. */}}
{{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
{{ include "kv.metadata" (dict "root" . "suffix" "-store" "annotations" $keep) }}
data:
  password: {{ b64enc $password | quote }}
  accepted-passwords: {{ join "\n" $accepted | printf "%s\n" | b64enc | quote }}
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
