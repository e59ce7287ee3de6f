# Three nodes in Kubernetes. deploy/README.md ("Kubernetes") makes the image and the secret that this needs.

# Programs connect to kv-store:6379. A node that is not ready gets no new connections.
apiVersion: v1
kind: Service
metadata: {name: kv-store}
spec:
  selector: {app: kv}
  ports: [{name: clients, port: 6379}]
---
# The nodes find each other as kv-0.kv, kv-1.kv and kv-2.kv.
apiVersion: v1
kind: Service
metadata: {name: kv}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # nodes have to find each other before they are ready
  selector: {app: kv}
  ports: [{name: clients, port: 6379}, {name: nodes, port: 16379}, {name: http, port: 8379}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kv}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: kv}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: kv}
spec:
  serviceName: kv
  replicas: 3
  podManagementPolicy: Parallel  # a cluster is founded when all three are there
  minReadySeconds: 10  # an upgrade goes on once a node has stayed ready for this long
  selector: {matchLabels: {app: kv}}
  template:
    metadata: {labels: {app: kv}}
    spec:
      # Two nodes in one zone would fail together.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: kv}}
      # So would two on one machine. A second constraint would ignore machines without a zone label.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app: kv}}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kv
          image: kv-store
          imagePullPolicy: IfNotPresent  # no registry has it
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # Of the node, and of the tools that "kubectl exec" starts.
            - {name: KV_PASSWORD_FILE, value: /etc/kv-store/password}
          args:
            - --node-id=$(POD)
            - --advertise-host=$(POD).kv
            - --bootstrap-expect=3
            - --join=kv-0.kv:6379,kv-1.kv:6379,kv-2.kv:6379
            - --http-port=8379
            - --cluster-secret-file=/etc/kv-store/cluster-secret
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          # A node answers /livez while it loads its data, too.
          livenessProbe: {httpGet: {path: /livez, port: 8379}, periodSeconds: 10, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: 8379}, periodSeconds: 5}
          resources: {requests: {cpu: "1", memory: 1Gi}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: access, mountPath: /etc/kv-store, readOnly: true}
      volumes: [{name: access, secret: {secretName: kv-store}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
