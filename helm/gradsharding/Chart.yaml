apiVersion: v2
name: gradsharding
description: Serverless aggregation for federated learning. Combines client model updates shard by shard in small functions.
type: application
version: 0.15.0
appVersion: "0.15.0"
# The CRDs use CEL validation rules, which are stable since Kubernetes 1.29.
kubeVersion: ">= 1.29.0-0"
keywords: [federated-learning, serverless, aggregation, knative, s3, safetensors]
annotations:
  artifacthub.io/license: Apache-2.0
