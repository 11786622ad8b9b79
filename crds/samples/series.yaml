# A series of rounds, each starting from the previous round's model. Clients find the current model through the
# pointer. Copy this file, edit the lines marked "change", upload the initial model, then run:
#
#   kubectl create secret generic -n NAMESPACE store-credentials --from-env-file=keys.env  # lines: accessKey=..., secretKey=...
#   kubectl apply -n NAMESPACE -f series.yaml
#   kubectl get -n NAMESPACE agground -w
#
# NAMESPACE must be watched by the operator: one in `watchNamespaces`, by default the Helm release's namespace.
# To run locally, with store credentials from the environment: gradsharding run series.yaml
# For the sites, see docs/guides/join.md. To list all fields: kubectl explain aggseries.spec --recursive
apiVersion: gradsharding.dev/v1alpha1
kind: AggregationSeries
metadata:
  name: training                         # change: rounds are named training-1, training-2, ...
spec:
  rounds: 30
  initialModel: {key: training/0/model.safetensors}           # change: upload it to the output bucket first
  pointer: {bucket: federation, key: training/latest.json}    # change
  onRoundFailure: Stop                   # or Retry (with retries: 3) to rerun a failed round, or Skip
  onSilentMembers: Wait                  # renew the deadline while silent sites keep a round from its quorum
  history: 10                            # finished AggregationRounds to keep; outputs always remain
  # compression: Int8                    # Int4 or Int1: clients upload quantized deltas and download patches
  template:                              # the spec of a round, as in round.yaml
    store:
      endpoint: http://minio.storage.svc.cluster.local:9000 # change: your store; for AWS S3, https://s3.REGION.amazonaws.com
      region: us-east-1                  # change for AWS S3: the same REGION
      credentialsSecretName: store-credentials
    updates:
      bucket: federation                 # change: the bucket must exist
      prefix: training/{round}/updates/  # {round} is replaced by the round number
      minCount: 8
      maxCount: 10
      selection: Rotating                # if more have arrived, give each the same chance
      deadlineSeconds: 600
    aggregation: {method: FedAvgM, serverLearningRate: 0.7, serverMomentum: 0.9}
    output:
      bucket: federation                 # change
      key: training/{round}/model.safetensors
      statePrefix: training/{round}/state/
    function: {memoryMiB: 256, shards: 4}
