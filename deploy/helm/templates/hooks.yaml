{{/*
before-upgrade refuses an upgrade while a node is down. It and before-rollback remove the members beyond
the new size while they still run. users sets the users, because a change of them need not restart a node.

Argo CD runs before-upgrade before its first sync too. So the jobs need no object of the release, and
get none of the extra variables, volumes and containers, which may.

The image may be of level 11, whose hooks refuse unknown flags. So variables carry any further options.
*/}}
{{- $name := include "kv.name" . }}
{{- $hooks := .Values.hooks | default dict }}
{{- $size := printf "--size=%d" (int .Values.size) }}
{{- $users := include "kv.usersSecret" . }}
{{- $jobs := list
  (list "before-upgrade" "pre-upgrade" (list "python" "-m" "kvstore.cli.kubernetes_hooks" "before-upgrade" $size))
  (list "before-rollback" "pre-rollback" (list "python" "-m" "kvstore.cli.kubernetes_hooks" "before-rollback" $size))
}}
{{- if $users }}
{{- $jobs = append $jobs (list "users" "post-install,post-upgrade,post-rollback" (list "python" "-m" "kvstore.cli.kubernetes_hooks" "set-users" "/etc/kv-users/users.acl")) }}
{{- end }}
{{- range $job := $jobs }}
{{- $isUsers := eq (first $job) "users" }}
{{- /* Helm itself runs no such job of an install. "helm template" renders everything as one. */}}
{{- $mayBeFirst := and (eq (first $job) "before-upgrade") $.Release.IsInstall }}
{{- $annotations := dict
  "helm.sh/hook" (index $job 1)
  "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded"
  "helm.sh/hook-output-log-policy" "hook-failed"
}}
---
apiVersion: batch/v1
kind: Job
{{ include "kv.metadata" (dict "root" $ "suffix" (print "-" (first $job)) "annotations" $annotations) }}
spec:
  backoffLimit: {{ ternary 5 0 $isUsers }}
  {{- /* A job that removes members must end before Helm gives up. The users may have to wait for a restore. */}}
  activeDeadlineSeconds: {{ ternary 3600 240 $isUsers }}  # also if its image can't be pulled
  template:
    metadata:
      labels:
        {{- $own := dict "app" (print $name "-hook") "app.kubernetes.io/component" "hook" }}
        {{- include "kv.labels" (list $ $hooks.podLabels $own) | nindent 8 }}
      {{- include "kv.optionalFields" (dict "annotations" $hooks.podAnnotations) | indent 6 }}
    spec:
      {{- include "kv.pod" $ | nindent 6 }}
      {{- with ($.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      enableServiceLinks: {{ $mayBeFirst }}  # they tell without DNS whether the release exists
      restartPolicy: Never
      containers:
        - name: hook
          command: {{ last $job | toJson }}
          {{- include "kv.container" $ | nindent 10 }}
            {{- if not (or $users (contains "/etc/kv-users" (toJson $.Values.extraVolumeMounts))) }}
            - {name: ABSENT_ACL_FILE, value: /etc/kv-users/users.acl}  # its users are deleted
            {{- end }}
            {{- if $mayBeFirst }}
            - {name: MAY_BE_FIRST_SYNC, value: "yes"}
            {{- if not (or $.Values.auth.existingSecret $.Values.auth.password) }}
            - {name: PASSWORD_IS_RANDOM, value: "yes"}
            {{- end }}
            {{- end }}
          {{- include "kv.hookResources" $ | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            {{- include "kv.accessMounts" $ | nindent 12 }}
            {{- if $isUsers }}
            - {name: users, mountPath: /etc/kv-users, readOnly: true}
            {{- end }}
      volumes:
        {{- include "kv.accessVolumes" (list $ (not $isUsers)) | nindent 8 }}
        {{- if $isUsers }}
        - {name: users, secret: {secretName: {{ $users }}}}
        {{- end }}
{{- end }}
