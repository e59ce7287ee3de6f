{{/* What values.schema.json can't explain, because it concerns several values. */}}
{{- if and .Values.auth.password .Values.auth.existingSecret }}
{{- fail "auth.password has no effect beside auth.existingSecret: put the password into that secret" }}
{{- end }}
{{- if and .Values.users.rules .Values.users.existingSecret }}
{{- fail "users.rules has no effect beside users.existingSecret: put the rules into that secret" }}
{{- end }}
{{- if and .Values.restore.file (not .Values.restore.volume) }}
{{- fail "restore.file is a path in restore.volume: set that to the volume with the backup" }}
{{- end }}
{{- if and .Values.backups.volume (not .Values.backups.every) }}
{{- fail "backups.volume would stay empty: set backups.every, such as 6h" }}
{{- end }}
{{- if lt (include "kv.memoryMi" . | int) 512 }}
{{- fail "memory must be at least 512Mi: the script worker and the tools need 128Mi beside the node" }}
{{- end }}
{{- range .Values.extraArgs }}
{{- if regexMatch "^--(port|peer-port|http-port|data-dir|node-id|max-memory)(=|$)" . }}
{{- fail (printf "extraArgs: the chart depends on its own value for %s. For --max-memory, set memory" .) }}
{{- end }}
{{- end }}
{{- range .Values.users.rules }}
{{- if and (regexMatch `^\s*(?i:user)\s+default\s` .) (not (regexMatch `(?i)\son(\s|$)` (regexReplaceAll `(?i)^.*\s(off|reset)(\s|$)` . " "))) }}
{{- fail "users.rules turns the user default off, but a new node refuses that, and the ServiceMonitor and the tools in the pods log in as default. Remove the line, and give auth.password to nobody" }}
{{- end }}
{{- end }}
{{- range list .Values.commonLabels .Values.podLabels (.Values.hooks).podLabels }}
{{- if hasKey (. | default dict) "app" }}
{{- fail "the label app selects the chart's pods, so commonLabels and podLabels can't set it: use another label" }}
{{- end }}
{{- end }}
{{- if eq (toJson .Values.enabled) "false" }}
{{- fail "enabled=false has no effect by itself: give the dependency in your Chart.yaml a condition, such as kv-store.enabled" }}
{{- end }}
{{- $name := include "kv.name" . }}
{{- if or (gt (len $name) 45) (not (regexMatch "^[a-z][a-z0-9-]*$" $name)) }}
{{- fail (printf "%s becomes the name of services: a letter, then at most 44 letters, digits and dashes. Set fullnameOverride" $name) }}
{{- end }}
{{- /* All charts of a release share .Release, so each alias of this chart notes its name there. */}}
{{- $key := print "kv-store/" $name }}
{{- with get .Release $key }}
{{- fail (printf "the dependencies %s and %s would both be called %s: set nameOverride for the one that is new" . $.Chart.Name $name) }}
{{- end }}
{{- $_ := set .Release $key .Chart.Name }}
{{- /*
A new name would replace the cluster with an empty one. The label helm.sh/chart tells the dependencies
of a chart apart, but not those of its subcharts, so these are not checked.
*/}}
{{- if and .Release.IsUpgrade (le (len (splitList "/charts/" .Template.BasePath)) 2) }}
{{- if not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $isSameChart := regexMatch (printf `^%s-\d+\.` (regexQuoteMeta $.Chart.Name)) (get $labels "helm.sh/chart") }}
{{- if and $isSameChart (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
{{- fail (printf "the name %s would replace %s with an empty cluster. Keep nameOverride and fullnameOverride as they were. To rename the cluster, restore a backup into a new release" $name .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
