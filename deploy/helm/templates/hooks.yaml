{{/*
before-upgrade refuses an upgrade while a node is down. It and before-rollback remove the members beyond
the new size while they still run. users sets the users, because --acl-file only serves a new cluster.
*/}}
{{- $size := printf "--size=%d" (int .Values.size) }}
{{- $users := include "kv.usersSecret" . }}
{{- $jobs := list
  (list "before-upgrade" "pre-upgrade" (list "python" "-m" "kvstore.cli.kubernetes_hooks" "before-upgrade" $size))
  (list "before-rollback" "pre-rollback" (list "python" "-m" "kvstore.cli.kubernetes_hooks" "before-rollback" $size))
}}
{{- if $users }}
{{- $jobs = append $jobs (list "users" "post-upgrade,post-rollback" (list "kv-cluster" "import" "/etc/kv-users/users.acl")) }}
{{- end }}
{{- range $job := $jobs }}
{{- $isUsers := eq (first $job) "users" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-{{ first $job }}
  annotations:
    helm.sh/hook: {{ index $job 1 }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: {{ ternary 5 0 $isUsers }}
  activeDeadlineSeconds: 240  # also if its image can't be pulled
  template:
    metadata: {labels: {app: {{ $.Release.Name }}-hook}}
    spec:
      {{- include "kv.podSecurity" $ | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: hook
          command: {{ last $job | toJson }}
          {{- include "kv.container" $ | nindent 10 }}
          resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 128Mi}}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            {{- include "kv.accessMounts" $ | nindent 12 }}
            {{- if $isUsers }}
            - {name: users, mountPath: /etc/kv-users, readOnly: true}
            {{- end }}
      volumes:
        {{- include "kv.accessVolumes" $ | nindent 8 }}
        {{- if $isUsers }}
        - {name: users, secret: {secretName: {{ $users }}}}
        {{- end }}
{{- end }}
