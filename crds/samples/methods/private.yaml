# Client-level differential privacy (DP-FedAvg): clip each update to maxNorm and add noise. These settings give
# epsilon 8 after 100 rounds, at delta 1e-5. The noise is small in a mean of 1,000 updates but overwhelms a mean of 20.
# See docs/concepts/privacy.md, and compute other budgets with:
#
#   gradsharding privacy --rounds 100 --noise-multiplier 6.01 --delta 1e-5
#
# Create the noise secret with:
#
#   openssl rand -hex 32 | tr -d '\n' | kubectl create secret generic digits-noise -n NAMESPACE --from-file=noise=/dev/stdin
#
# See ../round.yaml for the common fields.
apiVersion: gradsharding.dev/v1alpha1
kind: AggregationRound
metadata:
  name: digits-7                         # change: one name per round
spec:
  store:
    endpoint: http://minio.storage.svc.cluster.local:9000   # change: your store; remove this line for AWS S3
    credentialsSecretName: store-credentials
  updates:
    bucket: federation                   # change
    prefix: digits/7/updates/
    minCount: 1000
    maxCount: 1000
    selection: Rotating
    deadlineSeconds: 3600
  aggregation:
    method: FedAvg
    weighting: Uniform                   # required with noise
    base: {key: digits/6/model.safetensors}   # clipping applies to each update's difference from this model
    clipping: {maxNorm: 1.5}             # L2 norm over all float tensors
    noise: {multiplier: 6.01, secretName: digits-noise}   # standard deviation 6.01 * maxNorm, added to the sum
  output:
    bucket: federation                   # change
    key: digits/7/model.safetensors
  function: {memoryMiB: 256, shards: 4}
