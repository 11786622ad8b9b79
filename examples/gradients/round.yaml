apiVersion: gradsharding.dev/v1alpha1
kind: AggregationRound
metadata: {name: gradients}
spec:
  store: {endpoint: "http://minio.storage.svc.cluster.local:9000", credentialsSecretName: store-credentials}
  updates: {bucket: federation, prefix: gradients/updates/, minCount: 3, maxCount: 3}
  output: {bucket: federation, key: gradients/mean.safetensors}
  function: {memoryMiB: 128, shards: 4}
