# One round of federated averaging. Copy this file, edit the lines marked "change", then run:
#
#   kubectl create secret generic -n NAMESPACE store-credentials --from-env-file=keys.env  # lines: accessKey=..., secretKey=...
#   kubectl apply -n NAMESPACE -f round.yaml
#   kubectl get -n NAMESPACE agground -w
#
# NAMESPACE must be watched by the operator: one in `watchNamespaces`, by default the Helm release's namespace.
# To run locally, with store credentials from the environment: gradsharding run round.yaml
# To list all fields: kubectl explain agground.spec --recursive
apiVersion: gradsharding.dev/v1alpha1
kind: AggregationRound
metadata:
  name: digits-7                         # change: one name per round
spec:
  store:
    endpoint: http://s3.storage.svc.cluster.local:8333   # change: your store; for AWS S3, https://s3.REGION.amazonaws.com
    region: us-east-1                    # change for AWS S3: the same REGION
    credentialsSecretName: store-credentials
  updates:
    bucket: federation                   # change: the bucket must exist
    prefix: digits/7/updates/            # change: each .safetensors or .npy object here is one client's update
    minCount: 8                          # the round fails with fewer updates at the deadline
    maxCount: 8                          # start before the deadline once this many have arrived
    # selection: Rotating                # if more have arrived, give each the same chance
    deadlineSeconds: 600
    # tensors: {exclude: ["head.*"]}     # excluded tensors may differ between clients or be missing
  aggregation:
    weighting: NumExamples               # weight by each update's num_examples; Uniform weights all equally
    # weighting: Explicit                # weight by update name: the key without prefix and suffix
    # weights: {hospital-7: 3, site-b: 1}
    # maxWeightShare: 0.5                # cap any one update at half the total weight; see docs/concepts/methods.md
    invalidUpdatePolicy: Exclude         # drop and report updates with NaN; Fail ends the round instead
    # method: FedAdam                    # defaults to FedAvg; see docs/concepts/methods.md
    # base: {key: digits/6/model.safetensors}   # previous model, for server optimizers, clipping or Deltas
    # state: {prefix: digits/6/state/}          # previous optimizer state; omit in the first round
  output:
    bucket: federation                   # change
    key: digits/7/model.safetensors      # change: outside updates.prefix; never overwritten
    # split: AsUpdates                   # write the same files as the updates; key is then …/model.safetensors.index.json
    # configFrom: models/base/           # copy this folder's config.json and tokenizer next to the output
    # statePrefix: digits/7/state/       # where server optimizers and rounds with a patch write their state
  function:
    memoryMiB: 256                       # per function; the model does not have to fit
    shards: 4                            # partition the model into at most this many shards
  ttlSecondsAfterFinished: 86400         # delete the resource a day after it ends; the output remains
