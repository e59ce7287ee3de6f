{{/*
"helm upgrade --reuse-values" keeps the defaults of the chart that was installed. So a value that an
earlier chart lacked may be missing, and its default is here, not in values.yaml.
*/}}

{{/* The name of the StatefulSet, from which all other names and the selector derive. See ADR 61. */}}
{{- define "kv.name" -}}
{{- $suffix := .Values.nameOverride | default "" }}
{{- .Values.fullnameOverride | default (ternary .Release.Name (printf "%s-%s" .Release.Name $suffix) (contains $suffix .Release.Name)) }}
{{- end }}

{{/* What selects the nodes' pods. Kubernetes does not let an upgrade change it. */}}
{{- define "kv.selector" -}}
{app: {{ include "kv.name" . | quote }}}
{{- end }}

{{/* Takes maps, and returns one as YAML. A later key replaces an earlier one; null or "" removes it. */}}
{{- define "kv.overlay" -}}
{{- $result := dict }}
{{- range . }}
{{- range $key, $value := . }}
{{- $_ := set $result $key $value }}
{{- if has (toJson $value) (list "null" `""`) }}{{ $_ := unset $result $key }}{{ end }}
{{- end }}
{{- end }}
{{- toYaml $result }}
{{- end }}

{{/* The labels of objects and pods. Takes the root, and further labels. */}}
{{- define "kv.labels" -}}
{{- $root := first . }}
{{- $labels := dict
  "app.kubernetes.io/name" ($root.Values.nameOverride | default $root.Chart.Name)
  "app.kubernetes.io/instance" $root.Release.Name
}}
{{- range prepend (rest .) $root.Values.commonLabels }}
{{- $labels = mergeOverwrite $labels (. | default dict) }}
{{- end }}
{{- toYaml $labels }}
{{- end }}

{{/* An object's metadata. Takes "root", and optionally "suffix", "labels" and "annotations". */}}
{{- define "kv.metadata" -}}
{{- $chart := dict
  "app.kubernetes.io/managed-by" .root.Release.Service
  "app.kubernetes.io/version" .root.Chart.AppVersion
  "helm.sh/chart" (printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_")
-}}
metadata:
  name: {{ print (include "kv.name" .root) (.suffix | default "") | toYaml }}
  labels:
    {{- include "kv.labels" (list .root $chart .labels) | nindent 4 }}
  {{- with mergeOverwrite dict (.root.Values.commonAnnotations | default dict) (.annotations | default dict) }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{/* Takes a map, and returns a line for each of its fields that is not empty. */}}
{{- define "kv.optionalFields" -}}
{{- range $field, $value := . }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes the root and a list, and returns the list's items, with the templates in them filled in. */}}
{{- define "kv.items" -}}
{{- range last . }}
- {{ tpl (toYaml .) (first $) | indent 2 | trim }}
{{- end }}
{{- end }}

{{- define "kv.secret" -}}
{{ .Values.auth.existingSecret | default (printf "%s-store" (include "kv.name" .)) }}
{{- end }}

{{/* The secret with users.acl; empty if there are no users. */}}
{{- define "kv.usersSecret" -}}
{{ .Values.users.existingSecret | default (ternary "" (printf "%s-users" (include "kv.name" .)) (empty .Values.users.rules)) }}
{{- end }}

{{/* A node's memory limit. */}}
{{- define "kv.memory" -}}
{{ ((.Values.resources).limits).memory | default .Values.memory }}
{{- end }}

{{- define "kv.memoryMi" -}}
{{- $memory := include "kv.memory" . }}
{{- mul (regexFind "[0-9]+" $memory | int) (ternary 1024 1 (hasSuffix "Gi" $memory)) }}
{{- end }}

{{/* A quantity of Kubernetes, such as 500m or 2Gi, as a plain number. */}}
{{- define "kv.quantity" -}}
{{- $text := toString . }}
{{- $unit := regexFind "[a-zA-Z]*$" $text }}
{{- $factors := dict "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- mulf (trimSuffix $unit $text | float64) (get $factors $unit | default 1) }}
{{- end }}

{{/* A container's resources. Takes the default CPU and memory, and the resources of the values. */}}
{{- define "kv.resources" -}}
{{- $given := last . | default dict }}
{{- $memory := dict "memory" (index . 1) }}
{{- $requests := include "kv.overlay" (list (dict "cpu" (first . | toString)) $memory $given.requests) | fromYaml }}
{{- $limits := include "kv.overlay" (list $memory $given.limits) | fromYaml }}
{{- range $name, $limit := $limits }}
{{- if gt (include "kv.quantity" (get $requests $name) | float64) (include "kv.quantity" $limit | float64) }}
{{- if hasKey ($given.requests | default dict) $name }}
{{- fail (printf "resources.requests.%s is above its limit, %v, which Kubernetes refuses: raise resources.limits.%s too" $name $limit $name) }}
{{- end }}
{{- $_ := set $requests $name $limit }}
{{- end }}
{{- end -}}
resources:
  requests:
    {{- toYaml $requests | nindent 4 }}
  limits:
    {{- toYaml $limits | nindent 4 }}
{{- end }}

{{- define "kv.hookResources" -}}
{{ include "kv.resources" (list "100m" "128Mi" (.Values.hooks).resources) }}
{{- end }}

{{/* The nodes' client addresses, which every namespace can resolve. Takes the root and a namespace. */}}
{{- define "kv.endpoints" -}}
{{- $name := include "kv.name" (first .) }}
{{- range $ordinal := until (int (first .).Values.size) }}
{{- if $ordinal }},{{ end }}{{ $name }}-{{ $ordinal }}.{{ $name }}.{{ last $ }}.svc:6379
{{- end }}
{{- end }}

{{/* What the pods of nodes and of jobs share. */}}
{{- define "kv.pod" -}}
{{- $security := dict
  "runAsNonRoot" true "runAsUser" 1000 "fsGroup" 1000 "fsGroupChangePolicy" "OnRootMismatch"
  "seccompProfile" (dict "type" "RuntimeDefault")
-}}
automountServiceAccountToken: false
securityContext:
  {{- include "kv.overlay" (list $security .Values.podSecurityContext) | nindent 2 }}
{{- include "kv.optionalFields" (pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName") }}
{{- end }}

{{/* What all containers share. The variables serve the node, the hooks, and the tools of "kubectl exec". */}}
{{- define "kv.container" -}}
{{- $security := dict
  "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL"))
-}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext:
  {{- include "kv.overlay" (list $security .Values.securityContext) | nindent 2 }}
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

{{/* Takes the root, and whether the pod starts without the secrets. */}}
{{- define "kv.accessVolumes" -}}
{{- $optional := ternary ", optional: true" "" (last .) -}}
- {name: access, secret: {secretName: {{ include "kv.secret" (first .) }}{{ $optional }}}}
{{- with (first .).Values.tls.existingSecret }}
- {name: tls, secret: {secretName: {{ . }}{{ $optional }}}}
{{- end }}
{{- end }}
