# Values for the Helm chart that copy each scheduled backup to an S3 bucket, and restore from there.
# docs/KUBERNETES.md ("Back up to S3 and restore") has the commands, which also make the secret "rclone".
# The bucket, kv-backups, is named twice below.
backups:
  every: 6h
  keep: 2  # on the node's volume. Nothing is deleted in the bucket

# The node runs rclone itself, so a failed upload shows in its status, metrics and alerts.
# The node also tries again, so rclone need not: by default it would for many minutes, in silence.
# Without --s3-no-check-bucket, rclone needs the right to create buckets.
extraArgs:
  - --backup-command=/rclone/rclone copy --s3-no-check-bucket --retries=1 --low-level-retries=3 {} s3:kv-backups
extraEnv:
  - {name: RCLONE_CONFIG, value: /etc/rclone/rclone.conf}
extraVolumeMounts:
  - {name: rclone, mountPath: /rclone, readOnly: true}
  - {name: rclone-config, mountPath: /etc/rclone, readOnly: true}
extraVolumes:
  - {name: rclone, emptyDir: {}}
  - {name: rclone-config, secret: {secretName: rclone}}

restore:
  volume: {emptyDir: {}}

# This lends rclone to the node. It needs the bucket only while restore.file is set.
extraInitContainers:
  - name: rclone
    image: rclone/rclone:1.73.3
    command:
      - sh
      - -ec
      - |
        cp /usr/local/bin/rclone /rclone/
        [ -z "$FILE" ] || rclone copyto --error-on-no-transfer --ignore-times "s3:kv-backups/$FILE" "/restore/$FILE"
    env:
      - {name: FILE, value: "{{ .Values.restore.file }}"}
      - {name: RCLONE_CONFIG, value: /etc/rclone/rclone.conf}
    securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
    resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 256Mi}}
    volumeMounts:
      - {name: rclone, mountPath: /rclone}
      - {name: rclone-config, mountPath: /etc/rclone, readOnly: true}
      - {name: restore, mountPath: /restore}
