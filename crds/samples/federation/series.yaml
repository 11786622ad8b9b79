# The words in capitals are filled in from kustomization.yaml.
apiVersion: gradsharding.dev/v1alpha1
kind: AggregationSeries
metadata:
  name: handwriting
spec:
  rounds: 4
  members:
    - {name: north, secretName: handwriting-north}
    - {name: south, secretName: handwriting-south}
    - {name: west, secretName: handwriting-west}
  initialModel: {key: FOLDER/0/model.safetensors}
  pointer: {bucket: BUCKET, key: FOLDER/latest.json}
  onSilentMembers: Wait                  # an outage at the sites fails no round
  evaluation: {}                         # every site scores every model
  best: {metric: accuracy, mode: Max}
  template:
    store:
      endpoint: AWS_ENDPOINT_URL
      region: AWS_REGION
      credentialsSecretName: handwriting-store
    updates:
      bucket: BUCKET
      prefix: FOLDER/{round}/updates/
      minCount: 3                        # each site has digits that the others lack
      deadlineSeconds: 86400             # a round closes as soon as all members have delivered
    output:
      bucket: BUCKET
      key: FOLDER/{round}/model.safetensors
    function: {memoryMiB: 256}
