# Two relays: one publishes. The other waits for the slot, and takes over when the first one ends (docs/reference/failover.md#standby-relays).
#
# Write your servers into the configuration and your image into the Deployment. Create the secrets separately:
#
#   kubectl create secret generic waljet --from-file=postgres-password --from-file=nats.creds
#   kubectl apply -f waljet.yaml && kubectl rollout status deployment/waljet
#
# Pods do not see a change of the configuration by themselves: kubectl rollout restart deployment/waljet

apiVersion: v1
kind: ConfigMap
metadata:
  name: waljet
data:
  waljet.toml: |
    [postgres]
    url = "postgres://waljet@db.example:5432/shop?sslmode=verify-full"
    password_file = "/run/secrets/waljet/postgres-password"

    [nats]
    url = "tls://nats.example:4222"
    credentials = "/run/secrets/waljet/nats.creds"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: waljet
  labels: &labels
    app.kubernetes.io/name: waljet
spec:
  replicas: 2
  selector:
    matchLabels: *labels
  # A new pod is ready to take over before an old one is stopped.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      # Use different nodes, so that the loss of one node stops only one relay.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      containers:
        - name: waljet
          image: waljet:0.8.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          ports:
            - name: admin
              containerPort: 9464
          # The relay responds. If it does not, only a restart helps.
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
          # Events are published, or the other relay has the slot: a rollout continues only when all pods are ready. Use the
          # alerts to know whether events are published.
          readinessProbe:
            httpGet:
              path: /readyz?standby=ok
              port: admin
            periodSeconds: 5
          # docs/reference/limits.md#memory-of-the-relay says how much memory a relay needs. There is no CPU limit, because it would only add latency.
          resources:
            requests:
              cpu: 50m
              memory: 32Mi
            limits:
              memory: 128Mi
          volumeMounts:
            - name: configuration
              mountPath: /etc/waljet
              readOnly: true
            - name: secrets
              mountPath: /run/secrets/waljet
              readOnly: true
            - name: master-key
              mountPath: /run/secrets/webhooks
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: configuration
          configMap:
            name: waljet
        - name: secrets
          secret:
            secretName: waljet
        # With deliver.yaml, the shared ConfigMap names this key, and waljet check reads it.
        - name: master-key
          secret:
            secretName: waljet-webhooks
            optional: true
        # For the temporary files of a repair and of waljet verify.
        - name: tmp
          emptyDir: {}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: waljet
spec:
  minAvailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: waljet
  # While a server is unavailable, no relay is ready. Nodes can still be drained then.
  unhealthyPodEvictionPolicy: AlwaysAllow
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: waljet
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: waljet
  policyTypes: [Ingress, Egress]
  # /status and /metrics need no token. Write the namespace of your Prometheus here. The kubelet's probes always pass.
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: admin
  egress:
    # DNS, PostgreSQL, NATS.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
        - port: 5432
        - port: 4222
