# An ephemeral MinIO for tests; its data is lost with the pod. kind.sh substitutes the image.
apiVersion: v1
kind: Namespace
metadata: {name: storage}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: minio, namespace: storage}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: minio}}
  template:
    metadata: {labels: {app: minio}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false   # variables such as MINIO_PORT would clash with MinIO's settings
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: minio
          image: MINIO_IMAGE
          imagePullPolicy: IfNotPresent   # also for a loaded image tagged latest
          args: [server, /data, --address, ":9000"]
          env:
            - {name: MINIO_ROOT_USER, value: minioadmin}
            - {name: MINIO_ROOT_PASSWORD, value: minioadmin}
            - {name: MINIO_API_STALE_UPLOADS_EXPIRY, value: 168h}
          ports: [{name: s3, containerPort: 9000}]
          readinessProbe:
            httpGet: {path: /minio/health/live, port: s3}
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {requests: {cpu: 20m, memory: 256Mi}, limits: {memory: 1Gi}}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: data, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata: {name: minio, namespace: storage}
spec:
  type: NodePort
  selector: {app: minio}
  # Kubernetes gives other Services the ports below 30086 last, so this one is still free:
  # https://kubernetes.io/docs/concepts/services-networking/service/#avoid-nodeport-collisions
  ports: [{name: s3, port: 9000, targetPort: s3, nodePort: 30009}]
