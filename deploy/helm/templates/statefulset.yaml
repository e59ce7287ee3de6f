{{- $name := include "kv.name" . }}
{{- $selector := dict "matchLabels" (dict "app" $name) }}
{{- $users := include "kv.usersSecret" . }}
{{- /* A pod that names one claim in two volumes never starts. */}}
{{- $restoreVolume := ternary "backups" "restore" (eq (toJson .Values.restore.volume) (toJson .Values.backups.volume)) }}
{{- $scheme := ternary "HTTP" "HTTPS" (empty .Values.tls.existingSecret) -}}
apiVersion: apps/v1
kind: StatefulSet
{{ include "kv.metadata" (dict "root" .) }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.size }}
  podManagementPolicy: Parallel  # no node is ready without a majority
  minReadySeconds: 10  # an update goes on once a node has stayed ready for this long
  selector: {matchLabels: {{ include "kv.selector" . }}}
  template:
    metadata:
      labels:
        {{- $own := dict "app" $name "app.kubernetes.io/component" "node" }}
        {{- include "kv.labels" (list . .Values.podLabels $own) | nindent 8 }}
      {{- include "kv.optionalFields" (dict "annotations" .Values.podAnnotations) | indent 6 }}
    spec:
      {{- include "kv.pod" . | nindent 6 }}
      {{- include "kv.optionalFields" (pick .Values "serviceAccountName") | indent 6 }}
      enableServiceLinks: false
      # Two nodes in one zone would fail together.
      topologySpreadConstraints:
        {{- $zones := dict "maxSkew" 1 "topologyKey" "topology.kubernetes.io/zone" "whenUnsatisfiable" "ScheduleAnyway" }}
        {{- range .Values.topologySpreadConstraints | default (list $zones) }}
        - {{ include "kv.overlay" (list (dict "labelSelector" $selector) .) | indent 10 | trim }}
        {{- end }}
      # So would two on one machine. A second constraint would ignore machines without a zone label.
      {{- $term := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector) }}
      {{- $apart := dict "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list $term)) }}
      affinity:
        {{- include "kv.overlay" (list $apart .Values.affinity) | nindent 8 }}
      # For so long, preStop may keep a node that the majority needs.
      terminationGracePeriodSeconds: 1800
      initContainers:
        # Lets a node that was scaled away join anew, and no node beyond the size.
        - name: before-start
          command: [python, -m, kvstore.cli.kubernetes_hooks, before-start, --size={{ .Values.size }}]
          {{- include "kv.container" . | nindent 10 }}
          {{- include "kv.hookResources" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- include "kv.accessMounts" . | nindent 12 }}
        {{- include "kv.items" (list . .Values.extraInitContainers) | indent 8 }}
      containers:
        - name: kv
          args:
            - --node-id=$(POD)
            - --advertise-host=$(POD).{{ $name }}.$(NAMESPACE).svc
            - --bootstrap-expect={{ .Values.size }}
            - --join={{ include "kv.endpoints" (list . "$(NAMESPACE)") }}
            - --http-port=8379
            - --cluster-secret-file=/etc/kv-store/cluster-secret
            - --max-memory={{ div (mul (include "kv.memoryMi" .) 3) 4 }}MiB
            - --max-memory-policy={{ .Values.maxMemoryPolicy }}
            {{- if not .Values.auth.existingSecret }}
            - --password-file=/etc/kv-store/accepted-passwords
            {{- end }}
            {{- if $users }}
            - --acl-file=/etc/kv-users/users.acl
            {{- end }}
            {{- if .Values.backups.every }}
            - --backup-every={{ .Values.backups.every }}
            - --backup-keep={{ .Values.backups.keep }}
            {{- end }}
            {{- if .Values.backups.volume }}
            - --backup-to=/backups
            {{- end }}
            {{- with .Values.restore.file }}
            - {{ print "--restore-from=/restore/" . | quote }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- include "kv.container" . | nindent 10 }}
            {{- include "kv.items" (list . .Values.extraEnv) | indent 12 }}
          {{- if .Values.extraEnvFrom }}
          envFrom:
            {{- include "kv.items" (list . .Values.extraEnvFrom) | indent 12 }}
          {{- end }}
          ports:
            - {name: clients, containerPort: 6379}
            - {name: nodes, containerPort: 16379}
            - {name: http, containerPort: 8379}
          # An update asks no disruption budget, and stops a node although another is down.
          lifecycle: {preStop: {exec: {command: [python, -m, kvstore.cli.kubernetes_hooks, before-stop]}}}
          # A node answers /livez while it loads its data, too.
          livenessProbe:
            httpGet: {path: /livez, port: 8379, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: 8379, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 4
          {{- include "kv.resources" (list .Values.cpu (include "kv.memory" .) .Values.resources) | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- include "kv.accessMounts" . | nindent 12 }}
            {{- if $users }}
            - {name: users, mountPath: /etc/kv-users, readOnly: true}
            {{- end }}
            {{- if .Values.backups.volume }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if .Values.restore.file }}
            - {name: {{ $restoreVolume }}, mountPath: /restore, readOnly: true}
            {{- end }}
            {{- include "kv.items" (list . .Values.extraVolumeMounts) | indent 12 }}
        {{- include "kv.items" (list . .Values.extraContainers) | indent 8 }}
      volumes:
        {{- include "kv.accessVolumes" (list . false) | nindent 8 }}
        {{- with $users }}
        - {name: users, secret: {secretName: {{ . }}}}
        {{- end }}
        {{- with .Values.backups.volume }}
        - {{ merge (dict "name" "backups") . | toJson }}
        {{- end }}
        {{- /* An emptyDir ties the pod to nothing, and an extra init container may fill it. */}}
        {{- if and (or .Values.restore.file (hasKey .Values.restore.volume "emptyDir")) (eq $restoreVolume "restore") }}
        - {{ merge (dict "name" "restore") .Values.restore.volume | toJson }}
        {{- end }}
        {{- include "kv.items" (list . .Values.extraVolumes) | indent 8 }}
  volumeClaimTemplates:
    # The API server adds the first two fields, so Argo CD would see a difference without them.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
