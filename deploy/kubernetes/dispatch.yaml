# Two dispatchers, with the ConfigMap and the Secret of waljet.yaml. Each consumer has one owner; the other stands by.
#
# They log in with the relay's role. Write your image into the Deployment. Then, the first line as the owner of the database:
#
#   waljet init --with dispatch --grant-to waljet
#   kubectl apply -f dispatch.yaml && kubectl rollout status deployment/waljet-dispatch

apiVersion: apps/v1
kind: Deployment
metadata:
  name: waljet-dispatch
  labels: &labels
    app.kubernetes.io/name: waljet-dispatch
spec:
  replicas: 2
  selector:
    matchLabels: *labels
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
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      containers:
        - name: dispatch
          image: waljet:0.8.0
          args: [dispatch, --config, /etc/waljet/waljet.toml]
          env:
            - name: WALJET_DISPATCH__LISTEN
              value: 0.0.0.0:9466
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          ports:
            - name: admin
              containerPort: 9466
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
          # One consumer at a gap, or one of several databases that is down, must not hold back a rollout.
          readinessProbe:
            httpGet:
              path: /readyz?stopped=ok
              port: admin
            periodSeconds: 5
          # Each consumer with a backlog keeps up to 32 MiB of events in memory.
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
            limits:
              memory: 256Mi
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
        # For the temporary files of waljet verify.
        - name: tmp
          emptyDir: {}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: waljet-dispatch
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: waljet-dispatch
  policyTypes: [Ingress]
  # /status and /metrics need no token. Write the namespace of your Prometheus here. The kubelet's probes always pass.
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: admin
