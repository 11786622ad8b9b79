apiVersion: batch/v1
kind: Job
metadata:
  name: digits-7-clients
spec:
  backoffLimit: 10
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      # imagePullSecrets: [{name: registry}]   # change: if your registry requires authentication
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: clients
          image: gradsharding-operator
          command: [python3, /scripts/clients.py]
          env:
            - {name: S3_ENDPOINT, value: from-round.yaml}
            - {name: BUCKET, value: from-round.yaml}
            - {name: PREFIX, value: from-round.yaml}
            - {name: S3_ACCESS_KEY, valueFrom: {secretKeyRef: {name: store-credentials, key: accessKey}}}
            - {name: S3_SECRET_KEY, valueFrom: {secretKeyRef: {name: store-credentials, key: secretKey}}}
          resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 384Mi}}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: scripts, mountPath: /scripts}]
      volumes:
        - {name: scripts, configMap: {name: digits-7-clients}}
