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
{{- if or (gt (len .Release.Name) 45) (not (regexMatch "^[a-z][a-z0-9-]*$" .Release.Name)) }}
{{- fail "the release's name becomes that of services: a letter, then at most 44 letters, digits and dashes" }}
{{- end }}
