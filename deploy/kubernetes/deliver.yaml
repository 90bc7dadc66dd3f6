# Two deliverers of webhooks, with the ConfigMap and the Secret of waljet.yaml: one delivers, the other stands by.
#
# They log in with the relay's role. Write your image into the Deployment, and add these lines to the ConfigMap:
#
#   [deliver]
#   master_key_file = "/run/secrets/webhooks/webhooks.key"
#
# Then, the first line as the owner of the database:
#
#   waljet init --with deliver --grant-to waljet
#   kubectl create secret generic waljet-webhooks --from-file=webhooks.key
#   kubectl apply -f deliver.yaml && kubectl rollout status deployment/waljet-deliver

apiVersion: apps/v1
kind: Deployment
metadata:
  name: waljet-deliver
  labels: &labels
    app.kubernetes.io/name: waljet-deliver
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
        - name: deliver
          image: waljet:0.8.0
          args: [deliver, --config, /etc/waljet/waljet.toml]
          env:
            - name: WALJET_DELIVER__LISTEN
              value: 0.0.0.0:9465
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          ports:
            - name: admin
              containerPort: 9465
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
          readinessProbe:
            httpGet:
              path: /readyz?standby=ok
              port: admin
            periodSeconds: 5
          # Each request in flight has a connection in memory. If you raise deliver.max_requests, raise the limit, too.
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
        - name: master-key
          secret:
            secretName: waljet-webhooks
        # For the temporary files of waljet verify.
        - name: tmp
          emptyDir: {}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: waljet-deliver
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: waljet-deliver
  policyTypes: [Ingress]
  # /status and /metrics need no token. Write the namespace of your Prometheus here. The kubelet's probes always pass.
  # If your service uses the /targets routes, add its pods.
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: admin
