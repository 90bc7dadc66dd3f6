# Compares the outbox with the stream every night, with the ConfigMap and the Secret of waljet.yaml. The Job fails if there is a difference.
#
#   kubectl apply -f verify.yaml
#   kubectl logs --selector app.kubernetes.io/name=waljet-verify --tail=-1

apiVersion: batch/v1
kind: CronJob
metadata:
  name: waljet-verify
  # Not the label of the relays: their Deployment and their PodDisruptionBudget must not count these pods.
  labels: &labels
    app.kubernetes.io/name: waljet-verify
spec:
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      activeDeadlineSeconds: 7200
      backoffLimit: 2
      # Another attempt helps if a server was unavailable, but not after a wrong configuration (2) or a difference (3).
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes:
              operator: In
              values: [2, 3]
      template:
        metadata:
          labels: *labels
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: verify
              image: waljet:0.8.0
              # More than a day, so that the runs overlap.
              args: [verify, --since, 25h, --config, /etc/waljet/waljet.toml]
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              resources:
                requests:
                  cpu: 200m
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
  name: waljet-verify
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: waljet-verify
  policyTypes: [Ingress, Egress]
  egress:
    # DNS, PostgreSQL, NATS.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
        - port: 5432
        - port: 4222
