# Runs waljet repair with the ConfigMap and the Secret of waljet.yaml. The Job fails if a step or a decision is left.
#
#   kubectl replace --force -f repair.yaml
#   kubectl logs --follow job/waljet-repair

apiVersion: batch/v1
kind: Job
metadata:
  name: waljet-repair
  # Not the label of the relays: their Deployment and their PodDisruptionBudget must not count this pod.
  labels: &labels
    app.kubernetes.io/name: waljet-repair
spec:
  backoffLimit: 0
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
        - name: repair
          image: waljet:0.8.0
          # This is the dry run. To run the steps, add --yes and the flags that it has named.
          args: [repair, --config, /etc/waljet/waljet.toml]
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
        # For the temporary files of a repair and of waljet verify.
        - name: tmp
          emptyDir: {}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: waljet-repair
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: waljet-repair
  policyTypes: [Ingress, Egress]
  egress:
    # DNS, PostgreSQL, NATS.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
        - port: 5432
        - port: 4222
