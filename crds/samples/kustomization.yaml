# A complete example: a Secret with store credentials, a Job that trains and uploads 8 updates, and the round.
#
#   kubectl apply -n NAMESPACE -k crds/samples
#   kubectl wait -n NAMESPACE --for=condition=Succeeded --timeout=10m agground/digits-7
#   kubectl logs -n NAMESPACE job/digits-7-clients
#
# NAMESPACE must be watched by the operator. First edit the lines marked "change": the operator's image and the
# store credentials here, and the endpoint and bucket in round.yaml. The Job creates the bucket if needed.
#
# A round runs only once. To run another, change its name and output key. The round and the Job are immutable,
# so to correct a mistake, first run: kubectl delete -n NAMESPACE agground/digits-7 job/digits-7-clients
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [round.yaml, clients.yaml]
images:
  - name: gradsharding-operator          # change newName to the operator image that `make images` pushed
    newName: gradsharding-operator
    newTag: 0.15.0                        # change: the tag that `make images` printed
secretGenerator:
  - name: store-credentials
    literals: [accessKey=gradsharding, secretKey=change-this-secret]   # change; on MinIO, not the root user
configMapGenerator:
  - name: digits-7-clients
    files: [clients.py]
    options: {disableNameSuffixHash: true}
generatorOptions: {disableNameSuffixHash: true}
# Copy the round's endpoint, bucket and prefix into the Job's environment.
replacements:
  - source: {kind: AggregationRound, fieldPath: spec.store.endpoint}
    targets: [{select: {kind: Job}, fieldPaths: ["spec.template.spec.containers.[name=clients].env.[name=S3_ENDPOINT].value"]}]
  - source: {kind: AggregationRound, fieldPath: spec.updates.bucket}
    targets: [{select: {kind: Job}, fieldPaths: ["spec.template.spec.containers.[name=clients].env.[name=BUCKET].value"]}]
  - source: {kind: AggregationRound, fieldPath: spec.updates.prefix}
    targets: [{select: {kind: Job}, fieldPaths: ["spec.template.spec.containers.[name=clients].env.[name=PREFIX].value"]}]
