# An application with kv-proxy as its sidecar, for the release "kv" in the namespace "default".
# It needs Kubernetes 1.29. Put your application in the place of the container "application".
apiVersion: v1
kind: Pod
metadata: {name: example}
spec:
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
  initContainers:
    - name: kv-proxy
      image: kv-store
      imagePullPolicy: IfNotPresent
      restartPolicy: Always  # this makes it a sidecar: it starts before the application, and stops after it
      command: [kv-proxy, --http-port=8378, --http-host=$(POD_IP)]
      env:
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: KV_ENDPOINTS, value: "kv-0.kv.default.svc:6379,kv-1.kv.default.svc:6379,kv-2.kv.default.svc:6379"}
      # Not /readyz: the proxy holds requests until the cluster serves.
      startupProbe: {httpGet: {path: /livez, port: 8378}, periodSeconds: 1, failureThreshold: 60}
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      resources: {requests: {cpu: 100m, memory: 64Mi}}
  containers:
    - name: application
      image: kv-store
      imagePullPolicy: IfNotPresent
      command: [redis-cli, -h, 127.0.0.1, -r, "-1", -i, "1", INCR, example]
      env:
        - {name: REDISCLI_AUTH, valueFrom: {secretKeyRef: {name: kv-store, key: password}}}
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
