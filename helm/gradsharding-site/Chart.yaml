apiVersion: v2
name: gradsharding-site
description: One site of a GradsSharding federation. Runs your training image as a Job, without the operator or its CRDs.
type: application
version: 0.15.0
# A Job's podReplacementPolicy is enabled by default since Kubernetes 1.29.
kubeVersion: ">= 1.29.0-0"
keywords: [federated-learning, training, pytorch]
annotations:
  artifacthub.io/license: Apache-2.0
