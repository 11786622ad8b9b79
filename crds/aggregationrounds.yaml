# The API server validates a round with these rules. operator/gradsharding/api implements the same rules
# and messages in Python. Change both together; tests/crd runs the same cases against each.
# Under each "methods:" comment, `make generate` rewrites the method names (see scripts/crd_methods.py).
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: aggregationrounds.gradsharding.dev
spec:
  group: gradsharding.dev
  scope: Namespaced
  names:
    kind: AggregationRound
    listKind: AggregationRoundList
    plural: aggregationrounds
    singular: aggregationround
    shortNames: [agground]
    categories: [gradsharding]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - name: Succeeded
          type: string
          description: Whether the round succeeded. Unknown while it is running.
          jsonPath: .status.conditions[?(@.type=="Succeeded")].status
        - name: Reason
          type: string
          description: Current phase, or why the round ended.
          jsonPath: .status.conditions[?(@.type=="Succeeded")].reason
        - name: Updates
          type: integer
          description: Number of accepted updates.
          jsonPath: .status.updates.accepted
        - name: Shards
          type: string
          description: Completed and total shards.
          jsonPath: .status.shards.progress
        - name: Platform
          type: string
          description: Platform that runs the reducers.
          jsonPath: .spec.function.platform
          priority: 1
        - name: Output
          type: string
          description: Object key of the output.
          jsonPath: .spec.output.key
          priority: 1
        - name: Age
          type: date
          jsonPath: .metadata.creationTimestamp
      schema:
        openAPIV3Schema:
          type: object
          description: >-
            AggregationRound is one round of federated learning. It combines client updates from an object store into
            one model, shard by shard, using serverless functions.
          required: [spec]
          x-kubernetes-validations:
            # Like a CronJob name, this leaves 11 characters of a label value or pod name for a suffix.
            - rule: size(self.metadata.name) <= 52 && !self.metadata.name.contains('.')
              message: >-
                metadata.name must be at most 52 lowercase letters, digits or hyphens, and start and end with a letter
                or digit
          properties:
            apiVersion:
              type: string
              description: apiVersion is the version of this schema, gradsharding.dev/v1alpha1.
            kind:
              type: string
              description: kind is AggregationRound.
            metadata:
              type: object
            spec:
              type: object
              description: spec is the round's configuration. It is immutable except for members and suspend.
              required: [updates, output]
              x-kubernetes-validations:
                - rule: >-
                    self.store == oldSelf.store
                    && self.updates == oldSelf.updates
                    && self.aggregation == oldSelf.aggregation
                    && self.output == oldSelf.output
                    && self.__function__ == oldSelf.__function__
                    && has(self.lateUpdates) == has(oldSelf.lateUpdates)
                    && (!has(self.lateUpdates) || self.lateUpdates == oldSelf.lateUpdates)
                    && has(self.secureAggregation) == has(oldSelf.secureAggregation)
                    && (!has(self.secureAggregation) || self.secureAggregation == oldSelf.secureAggregation)
                    && has(self.activeDeadlineSeconds) == has(oldSelf.activeDeadlineSeconds)
                    && (!has(self.activeDeadlineSeconds) || self.activeDeadlineSeconds == oldSelf.activeDeadlineSeconds)
                    && has(self.ttlSecondsAfterFinished) == has(oldSelf.ttlSecondsAfterFinished)
                    && (!has(self.ttlSecondsAfterFinished)
                    || self.ttlSecondsAfterFinished == oldSelf.ttlSecondsAfterFinished)
                  message: "is immutable except for members and suspend: delete the round and create it again"
                - rule: self.output.bucket != self.updates.bucket || !self.output.key.startsWith(self.updates.prefix)
                  message: must not be under updates.prefix, where it would be read as an update
                  fieldPath: .output.key
                - rule: >-
                    self.output.bucket != self.updates.bucket
                    || !(self.updates.prefix.startsWith(self.output.key + '/')
                    || self.updates.prefix.startsWith(self.output.key + '.round/'))
                  message: >-
                    must not be a parent of updates.prefix: objects under '<key>.round/' are deleted when the round ends
                  fieldPath: .output.key
                - rule: has(self.output.split) == self.output.key.endsWith('.safetensors.index.json')
                  message: must end with '.safetensors.index.json' if and only if split is set
                  fieldPath: .output.key
                - rule: "!has(self.output.split) || !has(self.output.statePrefix)"
                  message: "must not be set with statePrefix: rounds with optimizer state or a patch write a single file"
                  fieldPath: .output.split
                # methods: that keep state
                - rule: >-
                    has(self.output.statePrefix) == (has(self.output.patch)
                    || has(self.aggregation.method)
                    && self.aggregation.method in ['FedAdagrad', 'FedAdam', 'FedAvgM', 'FedYogi']
                    || has(self.aggregation.custom) && has(self.aggregation.custom.needs)
                    && 'state' in self.aggregation.custom.needs)
                  message: >-
                    must be set if and only if method is FedAdagrad, FedAdam, FedAvgM or FedYogi, or Custom that needs
                    state, or patch is set
                  fieldPath: .output.statePrefix
                # methods: that keep state
                - rule: >-
                    !has(self.aggregation.state) || has(self.output.patch)
                    || has(self.aggregation.method)
                    && self.aggregation.method in ['FedAdagrad', 'FedAdam', 'FedAvgM', 'FedYogi']
                    || has(self.aggregation.custom) && has(self.aggregation.custom.needs)
                    && 'state' in self.aggregation.custom.needs
                  message: >-
                    applies only to FedAdagrad, FedAdam, FedAvgM or FedYogi, or Custom that needs state, or with
                    output.patch
                  fieldPath: .aggregation.state
                - rule: >-
                    !has(self.updates.metrics) || self.updates.metrics != 'Never' || !has(self.aggregation.custom)
                    || !has(self.aggregation.custom.needs) || !('metrics' in self.aggregation.custom.needs)
                  message: must not be Never, because aggregation.custom.needs has metrics
                  fieldPath: .updates.metrics
                # methods: that take no base
                - rule: >-
                    !has(self.output.patch) || !has(self.aggregation.method)
                    || !(self.aggregation.method in ['ModularSum'])
                  message: must not be set for ModularSum, which combines only integers
                  fieldPath: .output.patch
                # methods: that select updates
                - rule: >-
                    !has(self.output.patch) || self.output.patch != 'Int1' || !(has(self.aggregation.clipping)
                    || has(self.aggregation.method) && self.aggregation.method in ['Bulyan', 'Krum', 'MultiKrum']
                    || has(self.aggregation.custom) && has(self.aggregation.custom.needs)
                    && 'gram' in self.aggregation.custom.needs)
                  message: >-
                    must not be Int1 with clipping, noise, a custom function that needs gram, Bulyan, Krum or MultiKrum,
                    because one bit distorts the norms of updates: use Int4 or Int8
                  fieldPath: .output.patch
                - rule: >-
                    !has(self.output.patch)
                    || has(self.aggregation.base) && has(self.updates.content) && self.updates.content == 'Deltas'
                  message: >-
                    requires aggregation.base and updates.content Deltas, because a patch is the step from the base
                    model
                  fieldPath: .output.patch
                - rule: >-
                    !has(self.aggregation.clipping) || has(self.aggregation.base)
                    || has(self.updates.content) && self.updates.content == 'Deltas'
                  message: >-
                    is required for clipping unless updates.content is Deltas, because the norm is measured from the
                    base model
                  fieldPath: .aggregation.base
                # methods: that need a base
                - rule: >-
                    !has(self.aggregation.base) || has(self.aggregation.clipping)
                    || has(self.updates.content) && self.updates.content == 'Deltas'
                    || has(self.aggregation.method)
                    && self.aggregation.method in ['Custom', 'FedAdagrad', 'FedAdam', 'FedAvgM', 'FedYogi']
                  message: >-
                    applies only to Custom, FedAdagrad, FedAdam, FedAvgM or FedYogi, to clipping of Weights, or to
                    Deltas
                  fieldPath: .aggregation.base
                # methods: with at least 2 * byzantine + 3 updates
                - rule: >-
                    !has(self.aggregation.method) || !(self.aggregation.method in ['Krum', 'MultiKrum'])
                    || self.updates.minCount
                    >= 2 * (has(self.aggregation.byzantine) ? self.aggregation.byzantine : 0) + 3
                  message: must be at least 2 * byzantine + 3 for Krum or MultiKrum
                  fieldPath: .updates.minCount
                # methods: with at least keep updates
                - rule: >-
                    !has(self.aggregation.method) || !(self.aggregation.method in ['MultiKrum'])
                    || !has(self.aggregation.keep) || self.updates.minCount >= self.aggregation.keep
                  message: must be at least keep for MultiKrum
                  fieldPath: .updates.minCount
                # methods: with at least 4 * byzantine + 3 updates
                - rule: >-
                    !has(self.aggregation.method) || !(self.aggregation.method in ['Bulyan'])
                    || self.updates.minCount
                    >= 4 * (has(self.aggregation.byzantine) ? self.aggregation.byzantine : 0) + 3
                  message: must be at least 4 * byzantine + 3 for Bulyan
                  fieldPath: .updates.minCount
                # methods: with at most 256 updates
                - rule: >-
                    !has(self.aggregation.method)
                    || !(self.aggregation.method in ['Bulyan', 'Custom', 'Krum', 'MultiKrum']) || has(self.members)
                    || has(self.updates.maxCount) && self.updates.maxCount <= 256
                  message: >-
                    must be set to at most 256 for Bulyan, Custom, Krum or MultiKrum, which can compare every pair of
                    updates
                  fieldPath: .updates.maxCount
                # methods: that average all updates
                - rule: >-
                    !has(self.lateUpdates) || !has(self.aggregation.method)
                    || self.aggregation.method in ['FedAdagrad', 'FedAdam', 'FedAvg', 'FedAvgM', 'FedYogi']
                  message: applies only to FedAdagrad, FedAdam, FedAvg, FedAvgM or FedYogi
                  fieldPath: .lateUpdates
                - rule: "!has(self.lateUpdates) || has(self.members)"
                  message: requires spec.members, so that each site counts at most once
                  fieldPath: .lateUpdates
                - rule: >-
                    !has(self.lateUpdates)
                    || has(self.aggregation.base) && has(self.updates.content) && self.updates.content == 'Deltas'
                  message: >-
                    requires aggregation.base and updates.content Deltas, because a late update is a step from an older
                    model
                  fieldPath: .lateUpdates
                - rule: >-
                    !has(self.lateUpdates) || !has(self.lateUpdates.rounds)
                    || self.lateUpdates.rounds.all(r, r.round < self.lateUpdates.round && r.prefix != self.updates.prefix)
                  message: must have lower numbers than lateUpdates.round, and other prefixes than updates
                  fieldPath: .lateUpdates.rounds
                - rule: >-
                    !has(self.secureAggregation) || !has(self.aggregation.noise)
                  message: must not be set with secureAggregation, under which only the sum of the updates is known
                  fieldPath: .aggregation.noise
                - rule: >-
                    !has(self.secureAggregation) || !has(self.aggregation.clipping)
                  message: must not be set with secureAggregation, under which only the sum of the updates is known
                  fieldPath: .aggregation.clipping
                - rule: >-
                    !has(self.secureAggregation) || !has(self.aggregation.maxWeightShare)
                  message: must not be set with secureAggregation, under which only the sum of the updates is known
                  fieldPath: .aggregation.maxWeightShare
                - rule: >-
                    !has(self.secureAggregation) || !has(self.lateUpdates)
                  message: must not be set with secureAggregation, under which only the sum of the updates is known
                  fieldPath: .lateUpdates
                - rule: >-
                    !has(self.secureAggregation) || !has(self.aggregation.weights)
                  message: >-
                    must not be set with secureAggregation: set each member's weight instead
                  fieldPath: .aggregation.weights
                # methods: that average all updates
                - rule: >-
                    !has(self.secureAggregation)
                    || self.aggregation.method in ['FedAdagrad', 'FedAdam', 'FedAvg', 'FedAvgM', 'FedYogi']
                  message: >-
                    must be FedAdagrad, FedAdam, FedAvg, FedAvgM or FedYogi with secureAggregation, under which only the
                    sum of the updates is known
                  fieldPath: .aggregation.method
                - rule: >-
                    !has(self.secureAggregation) || self.aggregation.invalidUpdatePolicy == 'Exclude'
                  message: must be Exclude with secureAggregation, under which an invalid update is a dropout
                  fieldPath: .aggregation.invalidUpdatePolicy
                - rule: >-
                    !has(self.secureAggregation) || !has(self.output.patch)
                  message: must not be set with secureAggregation, under which only the sum of the updates is known
                  fieldPath: .output.patch
                - rule: >-
                    !has(self.secureAggregation) || !has(self.output.split)
                  message: must not be set with secureAggregation, under which only the sum of the updates is known
                  fieldPath: .output.split
                - rule: >-
                    !has(self.secureAggregation) || self.aggregation.weighting == 'Uniform'
                  message: must be Uniform with secureAggregation, whose roster has the weights
                  fieldPath: .aggregation.weighting
                - rule: >-
                    !has(self.secureAggregation) || has(self.members) && has(self.aggregation.base) &&
                    self.updates.content == 'Deltas'
                  message: >-
                    requires spec.members, aggregation.base and updates.content Deltas, because sites mask their
                    differences from the base model
                  fieldPath: .secureAggregation
                - rule: "!has(self.members) || !has(self.updates.maxCount)"
                  message: must not be set with members, because a round closes when every member has delivered
                  fieldPath: .updates.maxCount
                # methods: with at most 256 updates
                - rule: >-
                    !has(self.members) || size(self.members) <= 256 || !has(self.aggregation.method)
                    || !(self.aggregation.method in ['Bulyan', 'Custom', 'Krum', 'MultiKrum'])
                  message: >-
                    must have at most 256 entries for Bulyan, Custom, Krum or MultiKrum, which can compare every pair of
                    updates
                  fieldPath: .members
                - rule: >-
                    !has(self.output.statePrefix)
                    || !(self.output.key in [self.output.statePrefix + 'momentum.safetensors',
                    self.output.statePrefix + 'variance.safetensors'])
                    && !(has(self.output.patch) && self.output.key == self.output.statePrefix + 'residual.safetensors')
                  message: must differ from the optimizer state files under output.statePrefix
                  fieldPath: .output.key
                - rule: >-
                    !has(self.output.statePrefix) || !has(self.aggregation.base)
                    || !(self.aggregation.base.key in [self.output.statePrefix + 'momentum.safetensors',
                    self.output.statePrefix + 'variance.safetensors'])
                    && !(has(self.output.patch)
                    && self.aggregation.base.key == self.output.statePrefix + 'residual.safetensors')
                  message: must differ from the optimizer state files under output.statePrefix
                  fieldPath: .aggregation.base.key
                - rule: >-
                    !has(self.output.statePrefix) || !has(self.aggregation.custom)
                    || !has(self.aggregation.custom.needs) || !('state' in self.aggregation.custom.needs)
                    || !(self.output.key in [self.output.statePrefix + 'state0.safetensors',
                    self.output.statePrefix + 'state1.safetensors'])
                  message: must differ from the optimizer state files under output.statePrefix
                  fieldPath: .output.key
                - rule: >-
                    !has(self.output.statePrefix) || !has(self.aggregation.base) || !has(self.aggregation.custom)
                    || !has(self.aggregation.custom.needs) || !('state' in self.aggregation.custom.needs)
                    || !(self.aggregation.base.key in [self.output.statePrefix + 'state0.safetensors',
                    self.output.statePrefix + 'state1.safetensors'])
                  message: must differ from the optimizer state files under output.statePrefix
                  fieldPath: .aggregation.base.key
                - rule: >-
                    !has(self.updates.maxCount) || !has(self.aggregation.maxWeightShare)
                    || double(self.updates.maxCount) * double(self.aggregation.maxWeightShare) >= 0.999999999999
                  message: must be at least 1 / maxCount, because the shares must add up to 1
                  fieldPath: .aggregation.maxWeightShare
                - rule: "!has(self.aggregation.base) || self.aggregation.base.key != self.output.key"
                  message: must differ from output.key, because outputs are never overwritten
                  fieldPath: .aggregation.base.key
                - rule: >-
                    !has(self.aggregation.state) || !has(self.output.statePrefix)
                    || self.aggregation.state.prefix != self.output.statePrefix
                  message: must differ from aggregation.state.prefix, because outputs are never overwritten
                  fieldPath: .output.statePrefix
                - rule: >-
                    !has(self.aggregation.base) || self.output.bucket != self.updates.bucket
                    || !self.aggregation.base.key.startsWith(self.updates.prefix)
                  message: must not be under updates.prefix, where it would be read as an update
                  fieldPath: .aggregation.base.key
                - rule: >-
                    !has(self.aggregation.state) || self.output.bucket != self.updates.bucket
                    || !self.aggregation.state.prefix.startsWith(self.updates.prefix)
                  message: must not be under updates.prefix, where it would be read as an update
                  fieldPath: .aggregation.state.prefix
                - rule: >-
                    !has(self.output.statePrefix) || self.output.bucket != self.updates.bucket
                    || !self.output.statePrefix.startsWith(self.updates.prefix)
                  message: must not be under updates.prefix, where it would be read as an update
                  fieldPath: .output.statePrefix
                - rule: >-
                    !has(self.output.statePrefix) || !self.output.statePrefix.startsWith(self.output.key + '.round/')
                  message: >-
                    must not be under '<key>.round/': objects under '<key>.round/' are deleted when the round ends
                  fieldPath: .output.statePrefix
                - rule: "!has(self.updates.model) || !has(self.aggregation.base)"
                  message: must not be set with aggregation.base, because updates are validated against the base model
                  fieldPath: .updates.model
                - rule: "!has(self.updates.model) || self.updates.model.key != self.output.key"
                  message: must differ from output.key, because outputs are never overwritten
                  fieldPath: .updates.model.key
                - rule: >-
                    !has(self.updates.model) || self.output.bucket != self.updates.bucket
                    || !self.updates.model.key.startsWith(self.updates.prefix)
                  message: must not be under updates.prefix, where it would be read as an update
                  fieldPath: .updates.model.key
              properties:
                store:
                  type: object
                  description: >-
                    store is the object store that holds the updates and the output. Unset means AWS S3 in us-east-1.
                  default: {}
                  properties:
                    endpoint:
                      type: string
                      description: >-
                        endpoint is the store's URL, such as http://minio.storage.svc.cluster.local:9000. The operator's
                        allowedEndpoints must allow it. Unset means AWS S3.
                      maxLength: 300
                      x-kubernetes-validations:
                        - rule: >-
                            self.matches(r'^https?://([a-z0-9]([a-z0-9-]*[a-z0-9])?([.][a-z0-9]([a-z0-9-]*[a-z0-9])?)*|\[[0-9a-f:]+\])(:[1-9][0-9]{0,4})?$')
                          message: >-
                            must be http(s)://HOST[:PORT] with a lowercase host and no path, such as http://minio.storage.svc:9000
                        - rule: >-
                            !self.matches(':[0-9]{5}$') || int(self.substring(self.lastIndexOf(':') + 1)) <= 65535
                          message: must have a port from 1 to 65535
                    publicEndpoint:
                      type: string
                      description: >-
                        publicEndpoint is the store's URL from outside the cluster, such as https://minio.example:9000.
                        Presigned URLs for sites and Lambda functions use it. Unset means endpoint.
                      maxLength: 300
                      x-kubernetes-validations:
                        - rule: >-
                            self.matches(r'^https?://([a-z0-9]([a-z0-9-]*[a-z0-9])?([.][a-z0-9]([a-z0-9-]*[a-z0-9])?)*|\[[0-9a-f:]+\])(:[1-9][0-9]{0,4})?$')
                          message: >-
                            must be http(s)://HOST[:PORT] with a lowercase host and no path, such as http://minio.storage.svc:9000
                        - rule: >-
                            !self.matches(':[0-9]{5}$') || int(self.substring(self.lastIndexOf(':') + 1)) <= 65535
                          message: must have a port from 1 to 65535
                    region:
                      type: string
                      description: region is the region used to sign requests. Unset means us-east-1.
                      default: us-east-1
                      maxLength: 63
                      x-kubernetes-validations:
                        - rule: self.matches('^[A-Za-z0-9_-]+$')
                          message: must be 1 to 63 letters, digits, hyphens or underscores, such as us-east-1
                    addressingStyle:
                      type: string
                      description: >-
                        addressingStyle selects the URL format: Path (http://host/bucket/key) or VirtualHost
                        (http://bucket.host/key). Unset means VirtualHost for AWS S3 and Path for a custom endpoint.
                      enum: [Path, VirtualHost]
                    credentialsSecretName:
                      type: string
                      description: >-
                        credentialsSecretName names a Secret in the same namespace with the keys accessKey, secretKey
                        and optionally sessionToken, or AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally
                        AWS_SESSION_TOKEN. Unset means the operator's own credentials, if its settings allow that.
                      maxLength: 253
                      x-kubernetes-validations:
                        - rule: self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?([.][a-z0-9]([a-z0-9-]*[a-z0-9])?)*$')
                          message: must be the lowercase name of a Secret in the same namespace
                    caSecretName:
                      type: string
                      description: >-
                        caSecretName names a Secret in the same namespace whose ca.crt key holds additional PEM
                        certificates to trust. Unset means only the default certificates.
                      maxLength: 253
                      x-kubernetes-validations:
                        - rule: self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?([.][a-z0-9]([a-z0-9-]*[a-z0-9])?)*$')
                          message: must be the lowercase name of a Secret in the same namespace
                updates:
                  type: object
                  description: >-
                    updates specifies where clients upload their updates and how long the round waits for them.
                  required: [bucket, prefix, minCount]
                  x-kubernetes-validations:
                    - rule: "!has(self.maxCount) || self.maxCount >= self.minCount"
                      message: must be at least minCount
                      fieldPath: .maxCount
                  properties:
                    bucket:
                      type: string
                      description: bucket is the bucket that clients upload to.
                      maxLength: 63
                      x-kubernetes-validations:
                        - rule: >-
                            size(self) >= 3 && self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?([.][a-z0-9]([a-z0-9-]*[a-z0-9])?)*$')
                          message: >-
                            must be 3 to 63 lowercase letters, digits, hyphens or dots, and each dot-separated part must
                            start and end with a letter or digit
                        - rule: "!self.matches('^[0-9]+([.][0-9]+){3}$')"
                          message: must not look like an IP address
                        - rule: "!self.matches('^(xn--|sthree-|amzn-s3-demo-)')"
                          message: must not start with xn--, sthree- or amzn-s3-demo-, which S3 reserves
                        - rule: "!self.matches('(-s3alias|--ol-s3|[.]mrap|--x-s3|--table-s3)$')"
                          message: must not end with -s3alias, --ol-s3, .mrap, --x-s3 or --table-s3, which S3 reserves
                    prefix:
                      type: string
                      description: >-
                        prefix is the folder for this round's updates. It ends with a slash and has at most 900 bytes.
                        Each .safetensors or .npy object under it is one client's update, as is each folder with a
                        model.safetensors.index.json and the files listed in it.
                      maxLength: 900
                      x-kubernetes-validations:
                        # This also rejects an empty prefix, under which every output would be read as an update.
                        - rule: self.endsWith('/')
                          message: must end with '/', because it names a folder
                        - rule: "!self.startsWith('/')"
                          message: "must not start with '/': S3 keys are relative to the bucket"
                        - rule: "!self.contains('//')"
                          message: must not contain '//'
                        - rule: "!self.matches(r'(^|/)[.][.]?(/|$)')"
                          message: must not contain '.' or '..' as a path segment
                        - rule: "!self.matches(r'\\p{Cc}')"
                          message: must not contain control characters
                        - rule: size(bytes(self)) <= 900
                          message: must be at most 900 bytes of UTF-8
                    minCount:
                      type: integer
                      format: int32
                      description: >-
                        minCount is the quorum. The round fails if fewer updates have been accepted by the deadline.
                      minimum: 1
                      maximum: 10000
                    maxCount:
                      type: integer
                      format: int32
                      description: >-
                        maxCount is the number of accepted updates that starts aggregation before the deadline.
                        Additional updates are not used. Unset means wait until the deadline.
                      minimum: 1
                      maximum: 10000
                    selection:
                      type: string
                      description: >-
                        selection decides which updates are used if more than maxCount have arrived: the first by key
                        (KeyOrder), or the first by a hash that differs in every round (Rotating), which gives each the
                        same chance. They are summed in key order either way. Unset means KeyOrder.
                      enum: [KeyOrder, Rotating]
                    metrics:
                      type: string
                      description: >-
                        metrics decides whether the weighted means of the clients' metrics are published: Always, Never,
                        or only without aggregation.noise (Auto), because differential privacy does not cover them.
                        Unset means Auto.
                      enum: [Auto, Always, Never]
                    deadlineSeconds:
                      type: integer
                      format: int32
                      description: >-
                        deadlineSeconds is how long to collect updates, counted from when the round was created or last
                        resumed. An outage of the store extends it, as can a series' onSilentMembers. Unset means 600.
                      default: 600
                      minimum: 1
                      maximum: 31536000
                    maxNumExamples:
                      type: integer
                      format: int64
                      description: >-
                        maxNumExamples is the largest example count that an update may report. Updates that report more
                        are rejected. Unset means 2^53.
                      default: 9007199254740992
                      minimum: 1
                      maximum: 9007199254740992
                    content:
                      type: string
                      description: >-
                        content specifies what updates contain: the client's whole model (Weights) or its difference
                        from the base model (Deltas). Integer and boolean tensors are never differences. Unset means
                        Weights.
                      enum: [Weights, Deltas]
                      default: Weights
                    tensors:
                      type: object
                      description: >-
                        tensors selects the tensors to aggregate by name. Other tensors are not read and may differ
                        between updates or be missing. They are copied from the base model if there is one, and
                        otherwise omitted from the output. Unset means all tensors.
                      x-kubernetes-validations:
                        - rule: has(self.include) && size(self.include) > 0 || has(self.exclude) && size(self.exclude) > 0
                          message: must specify include or exclude
                      properties:
                        include:
                          type: array
                          maxItems: 100
                          description: >-
                            include lists glob patterns for the tensor names to select. Unset means all names.
                          items:
                            type: string
                            description: include[] is a glob pattern, such as layers.*.weight.
                            minLength: 1
                            maxLength: 200
                        exclude:
                          type: array
                          maxItems: 100
                          description: >-
                            exclude lists glob patterns for the tensor names to leave out, even if include matches them.
                            Unset means none.
                          items:
                            type: string
                            description: exclude[] is a glob pattern, such as head.*.
                            minLength: 1
                            maxLength: 200
                    model:
                      type: object
                      description: >-
                        model is the model that clients started from, in a round without aggregation.base. The round
                        uses it only to validate updates. A series sets it. Unset means that updates are compared only
                        with each other.
                      required: [key]
                      properties:
                        key:
                          type: string
                          description: key is the model's object key in the output bucket, ending with .safetensors.
                          maxLength: 900
                          x-kubernetes-validations:
                            - rule: self.endsWith('.safetensors')
                              message: must end with '.safetensors'
                            - rule: "!self.startsWith('/')"
                              message: "must not start with '/': S3 keys are relative to the bucket"
                            - rule: "!self.contains('//')"
                              message: must not contain '//'
                            - rule: "!self.matches(r'(^|/)[.][.]?(/|$)')"
                              message: must not contain '.' or '..' as a path segment
                            - rule: "!self.matches(r'\\p{Cc}')"
                              message: must not contain control characters
                            - rule: size(bytes(self)) <= 900
                              message: must be at most 900 bytes of UTF-8
                aggregation:
                  type: object
                  description: >-
                    aggregation specifies how updates are combined. Unset means FedAvg weighted by example count.
                  default: {}
                  x-kubernetes-validations:
                    # The API server validates the default {} before it applies the nested defaults, hence has().
                    # methods: that take no weights
                    - rule: >-
                        !has(self.method) || !(self.method in ['Bulyan', 'FedMedian', 'FedTrimmedAvg', 'ModularSum'])
                        || has(self.weighting) && self.weighting == 'Uniform'
                      message: must be Uniform because the method does not support weights
                      messageExpression: >-
                        'must be Uniform because ' + self.method + ' does not support weights'
                      fieldPath: .weighting
                    # methods: that need every update
                    - rule: >-
                        !has(self.method) || !(self.method in ['ModularSum'])
                        || has(self.invalidUpdatePolicy) && self.invalidUpdatePolicy == 'Fail'
                      message: must be Fail because the method requires every update
                      messageExpression: >-
                        'must be Fail because ' + self.method + ' requires every update'
                      fieldPath: .invalidUpdatePolicy
                    - rule: "has(self.weights) == (has(self.weighting) && self.weighting == 'Explicit')"
                      message: must be set if and only if weighting is Explicit
                      fieldPath: .weights
                    - rule: "!has(self.maxWeightShare) || !has(self.weighting) || self.weighting != 'Uniform'"
                      message: must not be set when weighting is Uniform
                      fieldPath: .maxWeightShare
                    # methods: that average selected updates
                    - rule: >-
                        !has(self.maxWeightShare) || !has(self.method) || !(self.method in ['Krum', 'MultiKrum'])
                        || double(has(self.keep) ? self.keep : 1) * double(self.maxWeightShare) >= 0.999999999999
                      message: >-
                        must be at least 1 / keep for MultiKrum and 1 for Krum, because only the selected updates are
                        averaged
                      fieldPath: .maxWeightShare
                    - rule: "has(self.custom) == (has(self.method) && self.method == 'Custom')"
                      message: must be set if and only if method is Custom
                      fieldPath: .custom
                    # methods: with parameter beta
                    - rule: >-
                        !has(self.beta) || has(self.method) && self.method in ['FedTrimmedAvg']
                      message: applies only to FedTrimmedAvg
                      fieldPath: .beta
                    # methods: that take clipping
                    - rule: >-
                        !has(self.clipping) || !has(self.method)
                        || self.method in ['FedAdagrad', 'FedAdam', 'FedAvg', 'FedAvgM', 'FedYogi', 'Krum', 'MultiKrum']
                      message: applies only to FedAdagrad, FedAdam, FedAvg, FedAvgM, FedYogi, Krum or MultiKrum
                      fieldPath: .clipping
                    # methods: that average selected updates
                    - rule: >-
                        !has(self.noise) || !has(self.method) || !(self.method in ['Krum', 'MultiKrum'])
                      message: >-
                        must not be set for Krum or MultiKrum, whose selection leaks information about individual
                        updates
                      fieldPath: .noise
                    - rule: "!has(self.noise) || has(self.clipping)"
                      message: requires clipping, because it is scaled by clipping.maxNorm
                      fieldPath: .noise
                    - rule: "!has(self.noise) || has(self.weighting) && self.weighting == 'Uniform'"
                      message: must be Uniform when noise is set, so that all updates have the same influence
                      fieldPath: .weighting
                    # methods: with parameter byzantine
                    - rule: >-
                        !has(self.byzantine) || has(self.method) && self.method in ['Bulyan', 'Krum', 'MultiKrum']
                      message: applies only to Bulyan, Krum or MultiKrum
                      fieldPath: .byzantine
                    # methods: with parameter keep
                    - rule: >-
                        !has(self.keep) || has(self.method) && self.method in ['MultiKrum']
                      message: applies only to MultiKrum
                      fieldPath: .keep
                    # methods: with parameter serverLearningRate
                    - rule: >-
                        !has(self.serverLearningRate)
                        || has(self.method) && self.method in ['FedAdagrad', 'FedAdam', 'FedAvgM', 'FedYogi']
                      message: applies only to FedAdagrad, FedAdam, FedAvgM or FedYogi
                      fieldPath: .serverLearningRate
                    # methods: with parameter serverMomentum
                    - rule: >-
                        !has(self.serverMomentum) || has(self.method) && self.method in ['FedAvgM']
                      message: applies only to FedAvgM
                      fieldPath: .serverMomentum
                    # methods: with parameter nesterov
                    - rule: >-
                        !has(self.nesterov) || has(self.method) && self.method in ['FedAvgM']
                      message: applies only to FedAvgM
                      fieldPath: .nesterov
                    # methods: with parameter beta1
                    - rule: >-
                        !has(self.beta1) || has(self.method) && self.method in ['FedAdagrad', 'FedAdam', 'FedYogi']
                      message: applies only to FedAdagrad, FedAdam or FedYogi
                      fieldPath: .beta1
                    # methods: with parameter beta2
                    - rule: >-
                        !has(self.beta2) || has(self.method) && self.method in ['FedAdam', 'FedYogi']
                      message: applies only to FedAdam or FedYogi
                      fieldPath: .beta2
                    # methods: with parameter tau
                    - rule: >-
                        !has(self.tau) || has(self.method) && self.method in ['FedAdagrad', 'FedAdam', 'FedYogi']
                      message: applies only to FedAdagrad, FedAdam or FedYogi
                      fieldPath: .tau
                    # methods: that take no base
                    - rule: >-
                        !has(self.base) || !has(self.method) || !(self.method in ['ModularSum'])
                      message: must not be set for ModularSum, which combines only integers
                      fieldPath: .base
                    # methods: that need a base
                    - rule: >-
                        !has(self.method) || !(self.method in ['Custom', 'FedAdagrad', 'FedAdam', 'FedAvgM', 'FedYogi'])
                        || has(self.base)
                      message: is required for Custom, FedAdagrad, FedAdam, FedAvgM or FedYogi
                      fieldPath: .base
                  properties:
                    method:
                      type: string
                      description: >-
                        method is the aggregation algorithm. FedAvg is the weighted mean. FedMedian and FedTrimmedAvg
                        are the element-wise median and trimmed mean. Krum, MultiKrum and Bulyan discard outlying
                        updates. FedAvgM, FedAdagrad, FedAdam and FedYogi apply a server optimizer step to the base
                        model. ModularSum adds unsigned integers with wraparound and requires invalidUpdatePolicy Fail.
                        FedMedian, FedTrimmedAvg, Bulyan and ModularSum require weighting Uniform. Custom calls your
                        own NumPy function, which custom names. Unset means FedAvg.
                      # methods: all
                      enum: [FedAvg, FedMedian, FedTrimmedAvg, Krum, MultiKrum, Bulyan, FedAvgM, FedAdagrad, FedAdam,
                        FedYogi, ModularSum, Custom]
                      default: FedAvg
                    custom:
                      type: object
                      description: >-
                        custom names your own NumPy function, and is set only for method Custom. Its file must be in the
                        reducer's image or Lambda package.
                      required: [file, function, sha256]
                      x-kubernetes-validations:
                        - rule: "has(self.round) == (has(self.needs) && 'round' in self.needs)"
                          message: must be set if and only if needs has round
                          fieldPath: .round
                      properties:
                        file:
                          type: string
                          description: file is the name of the function's file, without a folder, such as fednova.py.
                          maxLength: 103
                          x-kubernetes-validations:
                            - rule: self.matches('^[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}[.]py$')
                              message: >-
                                must be the name of a .py file without its folder, in letters, digits, '_', '-' and '.'
                        function:
                          type: string
                          description: function is the name of the function in that file.
                          maxLength: 63
                          x-kubernetes-validations:
                            - rule: self.matches('^[A-Za-z_][A-Za-z0-9_]{0,62}$')
                              message: must be a Python name of up to 63 ASCII characters
                        sha256:
                          type: string
                          description: >-
                            sha256 is the digest of the file, as sha256sum prints it. A reducer runs no file with
                            another digest.
                          maxLength: 64
                          x-kubernetes-validations:
                            - rule: self.matches('^[0-9a-f]{64}$')
                              message: must be 64 hexadecimal digits in lower case, as sha256sum prints them
                        needs:
                          type: array
                          maxItems: 7
                          description: >-
                            needs lists the optional arguments that the function takes: shares, sites, metrics, base,
                            round, state or gram. Unset means none.
                          items:
                            type: string
                            description: needs[] is the name of an argument.
                            enum: [shares, sites, metrics, base, round, state, gram]
                        # A value may have one of three types, so it has none here, and CEL cannot read this field.
                        # Only the operator checks that the keys are Python names.
                        parameters:
                          type: object
                          description: >-
                            parameters maps up to 32 of the function's keyword-only arguments to numbers, strings or
                            booleans. Unset means the function's defaults.
                          maxProperties: 32
                          additionalProperties:
                            description: parameters[] is a number, a string of up to 1000 characters, or a boolean.
                            x-kubernetes-preserve-unknown-fields: true
                            maxLength: 1000
                            # No list or mapping satisfies these bounds.
                            minItems: 1
                            maxItems: 0
                            minProperties: 1
                            maxProperties: 0
                        round:
                          type: integer
                          format: int32
                          description: >-
                            round is the value of the function's round argument. It is set only if needs lists round. A
                            series sets it.
                          minimum: 0
                          maximum: 2000000
                    beta:
                      type: number
                      description: >-
                        beta is the fraction that FedTrimmedAvg trims: it drops the floor(beta * n) smallest and largest
                        of each element's n values. Unset means 0.2.
                      minimum: 0
                      # Not a maximum: the API server would truncate 0.5 to 0 when the value is an integer.
                      x-kubernetes-validations:
                        - rule: self < 0.5
                          message: must be less than 0.5
                    byzantine:
                      type: integer
                      description: >-
                        byzantine is the number of malicious updates that Krum, MultiKrum and Bulyan tolerate. Unset
                        means 0.
                      minimum: 0
                      maximum: 255
                    keep:
                      type: integer
                      description: keep is the number of updates that MultiKrum selects and averages. Unset means 1.
                      minimum: 1
                      maximum: 255
                    serverLearningRate:
                      type: number
                      description: >-
                        serverLearningRate is the step size of the server optimizer. Unset means 1.0 for FedAvgM, 0.1
                        for FedAdagrad and FedAdam, and 0.01 for FedYogi.
                      minimum: 0
                      x-kubernetes-validations:
                        - rule: self > 0 && self <= 1000000
                          message: must be greater than 0 and at most 1000000
                    serverMomentum:
                      type: number
                      description: serverMomentum is the momentum factor of FedAvgM. Unset means 0.
                      minimum: 0
                      x-kubernetes-validations:
                        - rule: self < 1
                          message: must be less than 1
                    nesterov:
                      type: boolean
                      description: nesterov enables Nesterov momentum for FedAvgM. Unset means false.
                    beta1:
                      type: number
                      description: >-
                        beta1 is the first-moment decay rate. Unset means 0.9 for FedAdam and FedYogi, and 0 for
                        FedAdagrad.
                      minimum: 0
                      x-kubernetes-validations:
                        - rule: self < 1
                          message: must be less than 1
                    beta2:
                      type: number
                      description: beta2 is the second-moment decay rate of FedAdam and FedYogi. Unset means 0.99.
                      minimum: 0
                      x-kubernetes-validations:
                        - rule: self < 1
                          message: must be less than 1
                    tau:
                      type: number
                      description: >-
                        tau is the constant that FedAdagrad, FedAdam and FedYogi add to the square root of the second
                        moment. Unset means 0.001.
                      minimum: 0
                      x-kubernetes-validations:
                        - rule: self > 0 && self <= 1000000
                          message: must be greater than 0 and at most 1000000
                    base:
                      type: object
                      description: >-
                        base is the model that the round starts from. FedAvgM, FedAdagrad, FedAdam, FedYogi and Custom
                        require it, as does clipping if updates.content is Weights. With Deltas, the other methods
                        except ModularSum add their result to it. Every update must contain the base's selected
                        tensors. Unset means no base model.
                      required: [key]
                      properties:
                        key:
                          type: string
                          description: key is the model's object key in the output bucket, ending with .safetensors.
                          maxLength: 900
                          x-kubernetes-validations:
                            - rule: self.endsWith('.safetensors')
                              message: must end with '.safetensors'
                            - rule: "!self.startsWith('/')"
                              message: "must not start with '/': S3 keys are relative to the bucket"
                            - rule: "!self.contains('//')"
                              message: must not contain '//'
                            - rule: "!self.matches(r'(^|/)[.][.]?(/|$)')"
                              message: must not contain '.' or '..' as a path segment
                            - rule: "!self.matches(r'\\p{Cc}')"
                              message: must not contain control characters
                            - rule: size(bytes(self)) <= 900
                              message: must be at most 900 bytes of UTF-8
                    state:
                      type: object
                      description: >-
                        state is what the previous round passes on: the state of a server optimizer or custom function,
                        and the rounding error of output.patch. Unset means all zeros.
                      required: [prefix]
                      properties:
                        prefix:
                          type: string
                          description: prefix is the previous round's output.statePrefix, in the output bucket.
                          maxLength: 900
                          x-kubernetes-validations:
                            - rule: self.endsWith('/')
                              message: must end with '/', because it names a folder
                            - rule: "!self.startsWith('/')"
                              message: "must not start with '/': S3 keys are relative to the bucket"
                            - rule: "!self.contains('//')"
                              message: must not contain '//'
                            - rule: "!self.matches(r'(^|/)[.][.]?(/|$)')"
                              message: must not contain '.' or '..' as a path segment
                            - rule: "!self.matches(r'\\p{Cc}')"
                              message: must not contain control characters
                            - rule: size(bytes(self)) <= 900
                              message: must be at most 900 bytes of UTF-8
                    weighting:
                      type: string
                      description: >-
                        weighting selects each update's weight: the example count in its metadata (NumExamples), 1
                        (Uniform), or its entry in weights (Explicit). Unset means NumExamples.
                      enum: [NumExamples, Uniform, Explicit]
                      default: NumExamples
                    weights:
                      type: object
                      description: >-
                        weights maps update names to weights, and is set only for weighting Explicit. A name is the
                        object key without updates.prefix and the .safetensors or .npy suffix. Unlisted updates are
                        rejected.
                      minProperties: 1
                      maxProperties: 1000
                      additionalProperties:
                        type: integer
                        format: int64
                        description: weights[] is the weight of one update.
                        minimum: 1
                        maximum: 9007199254740992
                    maxWeightShare:
                      type: number
                      description: >-
                        maxWeightShare caps any one update's share of the total weight, from 0.0001 to 1. Larger weights
                        are reduced. Unset means no cap.
                      # No minimum: the API server would truncate 0.0001 to 0 when the value is an integer.
                      maximum: 1
                      x-kubernetes-validations:
                        - rule: self >= 0.0001
                          message: "must be from 0.0001 to 1"
                    clipping:
                      type: object
                      description: >-
                        clipping scales down updates whose L2 norm exceeds maxNorm. The norm is that of the difference
                        from the base model, or of the update itself if updates.content is Deltas. Unset means no
                        clipping.
                      required: [maxNorm]
                      properties:
                        maxNorm:
                          type: number
                          description: maxNorm is the maximum L2 norm of an update, from 1e-06 to 1e+12.
                          x-kubernetes-validations:
                            - rule: self >= 0.000001 && self <= 1000000000000.0
                              message: "must be a number from 1e-06 to 1000000000000"
                    noise:
                      type: object
                      description: >-
                        noise adds Gaussian noise to the sum of the clipped updates, for differential privacy. Unset
                        means no noise.
                      required: [multiplier]
                      properties:
                        multiplier:
                          type: number
                          description: >-
                            multiplier is the standard deviation of the noise divided by clipping.maxNorm, from 0.001 to
                            1000.
                          maximum: 1000
                          x-kubernetes-validations:
                            - rule: self >= 0.001
                              message: "must be a number from 0.001 to 1000"
                        secretName:
                          type: string
                          description: >-
                            secretName names a Secret in the same namespace whose noise key, of at least 16 characters,
                            seeds the noise. It is required in a cluster.
                          maxLength: 253
                          x-kubernetes-validations:
                            - rule: self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?([.][a-z0-9]([a-z0-9-]*[a-z0-9])?)*$')
                              message: must be the lowercase name of a Secret in the same namespace
                    buffers:
                      type: array
                      maxItems: 100
                      description: >-
                        buffers lists glob patterns for the normalization statistics, such as BatchNorm's running mean
                        and variance. They are simply averaged, bypassing a server optimizer or custom function. With
                        noise, they are not updated. An empty list selects none. Unset means the names that PyTorch,
                        Keras and Flax use.
                      items:
                        type: string
                        description: buffers[] is a glob pattern, such as *.running_var.
                        minLength: 1
                        maxLength: 200
                    invalidUpdatePolicy:
                      type: string
                      description: >-
                        invalidUpdatePolicy applies when an accepted update contains NaN or infinity, or is changed or
                        deleted. Exclude reports the update and continues without it. Fail ends the round. Unset means
                        Exclude.
                      enum: [Exclude, Fail]
                      default: Exclude
                output:
                  type: object
                  description: >-
                    output specifies where the result is written. The round fails with OutputExists if it finds a
                    different model there, or another round's state or patch.
                  required: [bucket, key]
                  properties:
                    bucket:
                      type: string
                      description: bucket is the bucket for the output.
                      maxLength: 63
                      x-kubernetes-validations:
                        - rule: >-
                            size(self) >= 3 && self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?([.][a-z0-9]([a-z0-9-]*[a-z0-9])?)*$')
                          message: >-
                            must be 3 to 63 lowercase letters, digits, hyphens or dots, and each dot-separated part must
                            start and end with a letter or digit
                        - rule: "!self.matches('^[0-9]+([.][0-9]+){3}$')"
                          message: must not look like an IP address
                        - rule: "!self.matches('^(xn--|sthree-|amzn-s3-demo-)')"
                          message: must not start with xn--, sthree- or amzn-s3-demo-, which S3 reserves
                        - rule: "!self.matches('(-s3alias|--ol-s3|[.]mrap|--x-s3|--table-s3)$')"
                          message: must not end with -s3alias, --ol-s3, .mrap, --x-s3 or --table-s3, which S3 reserves
                    key:
                      type: string
                      description: >-
                        key is the output's object key, of at most 900 bytes. It ends with .safetensors, or with
                        .safetensors.index.json if split is set. The round's manifest is written to this key plus
                        .manifest.json.
                      maxLength: 900
                      x-kubernetes-validations:
                        - rule: self.endsWith('.safetensors') || self.endsWith('.safetensors.index.json')
                          message: must end with '.safetensors'
                        - rule: "!self.startsWith('/')"
                          message: "must not start with '/': S3 keys are relative to the bucket"
                        - rule: "!self.contains('//')"
                          message: must not contain '//'
                        - rule: "!self.matches(r'(^|/)[.][.]?(/|$)')"
                          message: must not contain '.' or '..' as a path segment
                        - rule: "!self.matches(r'\\p{Cc}')"
                          message: must not contain control characters
                        - rule: size(bytes(self)) <= 900
                          message: must be at most 900 bytes of UTF-8
                    split:
                      type: string
                      description: >-
                        split writes the output as several files. AsUpdates uses the same files and tensor assignment as
                        most updates, and key names the index, such as out/model.safetensors.index.json. Unset means a
                        single file.
                      enum: [AsUpdates]
                    configFrom:
                      type: string
                      description: >-
                        configFrom is a model or adapter folder in the same bucket, ending with a slash. Its
                        config.json, tokenizer and other small files are copied next to the output so that the folder
                        can be loaded directly. Existing files are kept. Unset means nothing is copied.
                      maxLength: 900
                      x-kubernetes-validations:
                        - rule: self.endsWith('/')
                          message: must end with '/', because it names a folder
                        - rule: "!self.startsWith('/')"
                          message: "must not start with '/': S3 keys are relative to the bucket"
                        - rule: "!self.contains('//')"
                          message: must not contain '//'
                        - rule: "!self.matches(r'(^|/)[.][.]?(/|$)')"
                          message: must not contain '.' or '..' as a path segment
                        - rule: "!self.matches(r'\\p{Cc}')"
                          message: must not contain control characters
                        - rule: size(bytes(self)) <= 900
                          message: must be at most 900 bytes of UTF-8
                    patch:
                      type: string
                      description: >-
                        patch quantizes the model's change to 8, 4 or 1 bits per value, and writes it to key plus
                        .patch. Sites that have the base model rebuild the output from it, bit for bit. It requires
                        aggregation.base, statePrefix and updates whose metadata key gradsharding.content is Deltas.
                        Unset means no patch.
                      enum: [Int8, Int4, Int1]
                    statePrefix:
                      type: string
                      description: >-
                        statePrefix is the folder for the next round's aggregation.state, ending with a slash. FedAvgM
                        writes momentum.safetensors there; FedAdagrad, FedAdam and FedYogi also write
                        variance.safetensors. A custom function that needs state writes state0.safetensors and
                        state1.safetensors. A round with a patch writes residual.safetensors, but with Int1 only if it
                        aggregates F16 or BF16 tensors. Leave it unset for other rounds.
                      maxLength: 900
                      x-kubernetes-validations:
                        - rule: self.endsWith('/')
                          message: must end with '/', because it names a folder
                        - rule: "!self.startsWith('/')"
                          message: "must not start with '/': S3 keys are relative to the bucket"
                        - rule: "!self.contains('//')"
                          message: must not contain '//'
                        - rule: "!self.matches(r'(^|/)[.][.]?(/|$)')"
                          message: must not contain '.' or '..' as a path segment
                        - rule: "!self.matches(r'\\p{Cc}')"
                          message: must not contain control characters
                        - rule: size(bytes(self)) <= 900
                          message: must be at most 900 bytes of UTF-8
                function:
                  type: object
                  description: >-
                    function specifies where the reducer functions run and their resource limits. Unset means Knative
                    with default limits.
                  # Not {}: the rules validate this default before the nested defaults are applied.
                  default: {platform: Knative, memoryMiB: 256}
                  x-kubernetes-validations:
                    - rule: self.platform != 'Lambda' || self.memoryMiB >= 128
                      message: must be at least 128 on Lambda
                      fieldPath: .memoryMiB
                    - rule: has(self.lambda) == (self.platform == 'Lambda')
                      message: must be set if and only if platform is Lambda
                      fieldPath: .lambda
                  properties:
                    platform:
                      type: string
                      description: >-
                        platform is Knative (functions that the operator creates in this cluster) or Lambda (an AWS
                        function that you deploy in advance). Unset means Knative.
                      enum: [Knative, Lambda]
                      default: Knative
                    memoryMiB:
                      type: integer
                      format: int32
                      description: >-
                        memoryMiB is the memory per function in MiB, at least 128 on Lambda. The model does not have to
                        fit in it. Unset means 256.
                      default: 256
                      minimum: 96
                      maximum: 10240
                    timeoutSeconds:
                      type: integer
                      format: int32
                      description: >-
                        timeoutSeconds is the time limit per invocation. The next invocation resumes an unfinished
                        shard. Unset means 300.
                      default: 300
                      minimum: 10
                      maximum: 900
                    backoffLimit:
                      type: integer
                      format: int32
                      description: >-
                        backoffLimit is how many invocations for one shard may fail without progress before the round
                        fails. Unset means 3.
                      default: 3
                      minimum: 0
                      maximum: 20
                    maxConcurrency:
                      type: integer
                      format: int32
                      description: >-
                        maxConcurrency is the maximum number of concurrent invocations for this round. Unset means 128
                        on Lambda with AWS S3, and otherwise 16.
                      minimum: 1
                      maximum: 1000
                    shards:
                      type: integer
                      format: int32
                      description: >-
                        shards is the maximum number of shards to partition the model into. Unset means an automatic
                        count of up to maxConcurrency, chosen to end the round soonest.
                      minimum: 1
                      maximum: 10000
                    lambda:
                      type: object
                      description: >-
                        lambda identifies the AWS Lambda function. It is set if and only if platform is Lambda.
                      required: [functionName]
                      properties:
                        functionName:
                          type: string
                          description: >-
                            functionName is the function's name or ARN, optionally followed by a colon and a version or
                            alias.
                          maxLength: 300
                          x-kubernetes-validations:
                            - rule: >-
                                self.matches(r'^(arn:aws[a-z-]*:lambda:[a-z0-9-]+:[0-9]{12}:function:)?[A-Za-z0-9_-]{1,64}(:([A-Za-z0-9_-]{1,128}|[$]LATEST))?$')
                              message: >-
                                must be the name or ARN of an AWS Lambda function, with an optional version or alias
                        region:
                          type: string
                          description: >-
                            region is the function's AWS region. Unset means the region in the ARN, or else
                            store.region.
                          maxLength: 63
                          x-kubernetes-validations:
                            - rule: self.matches('^[A-Za-z0-9_-]+$')
                              message: must be 1 to 63 letters, digits, hyphens or underscores, such as us-east-1
                activeDeadlineSeconds:
                  type: integer
                  format: int32
                  description: >-
                    activeDeadlineSeconds is the time limit for the whole round, after which it fails. Unset means no
                    limit.
                  minimum: 1
                  maximum: 31536000
                suspend:
                  type: boolean
                  description: >-
                    suspend stops new invocations. Running invocations finish and their results are kept. It can be
                    changed at any time. Unset means false.
                  default: false
                ttlSecondsAfterFinished:
                  type: integer
                  format: int32
                  description: >-
                    ttlSecondsAfterFinished is how long to keep the resource after the round ends. The output is not
                    deleted with it. Unset means keep it indefinitely.
                  minimum: 0
                  maximum: 31536000
                lateUpdates:
                  type: object
                  description: >-
                    lateUpdates lets the unused updates of earlier rounds count in this one. A series sets it. It
                    requires members, aggregation.base and updates whose metadata key gradsharding.content is Deltas.
                    Unset means that only the updates under updates.prefix count.
                  required: [round]
                  properties:
                    round:
                      type: integer
                      format: int32
                      description: round is this round's number.
                      minimum: 0
                      maximum: 2000000
                    exponent:
                      type: number
                      description: >-
                        exponent multiplies a late update's weight by (1 + staleness)^-exponent. Staleness counts the
                        successful rounds since the model that the update was trained from. Unset means 0.
                      default: 0
                      minimum: 0
                      maximum: 4
                    rounds:
                      type: array
                      description: >-
                        rounds lists the earlier rounds, all of which must have ended. Unset means none.
                      maxItems: 32
                      x-kubernetes-list-type: map
                      x-kubernetes-list-map-keys: [round]
                      items:
                        type: object
                        description: rounds[] is one earlier round.
                        required: [round, prefix, outputKey]
                        properties:
                          round:
                            type: integer
                            format: int32
                            description: round is its number.
                            minimum: 0
                            maximum: 2000000
                          prefix:
                            type: string
                            description: prefix is the folder of its updates, in updates.bucket.
                            maxLength: 900
                            x-kubernetes-validations:
                              - rule: self.endsWith('/')
                                message: must end with '/', because it names a folder
                              - rule: "!self.startsWith('/')"
                                message: "must not start with '/': S3 keys are relative to the bucket"
                              - rule: "!self.contains('//')"
                                message: must not contain '//'
                              - rule: "!self.matches(r'(^|/)[.][.]?(/|$)')"
                                message: must not contain '.' or '..' as a path segment
                              - rule: "!self.matches(r'\\p{Cc}')"
                                message: must not contain control characters
                              - rule: size(bytes(self)) <= 900
                                message: must be at most 900 bytes of UTF-8
                          outputKey:
                            type: string
                            description: outputKey is the key of its model in output.bucket, which locates its manifest.
                            maxLength: 900
                            x-kubernetes-validations:
                              - rule: self.endsWith('.safetensors')
                                message: must end with '.safetensors'
                              - rule: "!self.startsWith('/')"
                                message: "must not start with '/': S3 keys are relative to the bucket"
                              - rule: "!self.contains('//')"
                                message: must not contain '//'
                              - rule: "!self.matches(r'(^|/)[.][.]?(/|$)')"
                                message: must not contain '.' or '..' as a path segment
                              - rule: "!self.matches(r'\\p{Cc}')"
                                message: must not contain control characters
                              - rule: size(bytes(self)) <= 900
                                message: must be at most 900 bytes of UTF-8
                secureAggregation:
                  type: object
                  description: >-
                    secureAggregation makes the round sum masked updates, so that no single one can be read. A series
                    sets it. Unset means unmasked updates.
                  required: [id, round, members]
                  x-kubernetes-validations:
                    - rule: >-
                        !has(self.threshold) || 2 * self.threshold > size(self.members) && self.threshold <=
                        size(self.members)
                      message: must be more than half of the members, and at most their number
                      fieldPath: .threshold
                  properties:
                    id:
                      type: string
                      description: >-
                        id is a random identifier that sites sign, so that no other series accepts their messages. It is
                        immutable.
                      maxLength: 64
                      x-kubernetes-validations:
                        - rule: self.matches('^[A-Za-z0-9][A-Za-z0-9_-]*$')
                          message: >-
                            must be 1 to 64 letters, digits, hyphens or underscores, and start with a letter or digit
                    threshold:
                      type: integer
                      format: int32
                      description: >-
                        threshold is the number of sites that must stay until a round ends: more than half of the
                        members. Unset means the smallest number above two thirds of them.
                      minimum: 3
                      maximum: 100
                    range:
                      type: number
                      description: >-
                        range is the most by which a site may change any value of the model. A site that exceeds it
                        skips that round. Unset means 8.
                      x-kubernetes-validations:
                        - rule: double(self) >= 0.000001 && double(self) <= 1e9
                          message: must be a number from 1e-06 to 1000000000
                    modelDigest:
                      type: string
                      description: >-
                        modelDigest is a hash of the model's config files and its tensors' names, dtypes and shapes, so
                        that sites can refuse any others. gradsharding init --secure writes it. A new series requires
                        it; older ones without it protect their sites less.
                      maxLength: 64
                      x-kubernetes-validations:
                        - rule: self.matches('^[0-9a-f]{64}$')
                          message: >-
                            must be 64 hexadecimal digits in lower case, as gradsharding roster --urls prints them
                    round:
                      type: integer
                      format: int32
                      description: round is the round's number, which sites sign.
                      minimum: 0
                      maximum: 2000000
                    members:
                      type: array
                      description: members lists the sites and their public keys. Unlike spec.members, it is immutable.
                      maxItems: 100
                      x-kubernetes-list-type: map
                      x-kubernetes-list-map-keys: [name]
                      x-kubernetes-validations:
                        - rule: size(self) >= 3
                          message: must have 3 to 100 entries with secureAggregation
                        - rule: self.all(a, self.exists_one(b, a.publicKey == b.publicKey))
                          message: must have distinct public keys
                      items:
                        type: object
                        description: members[] is one site of the roster.
                        required: [name, publicKey]
                        properties:
                          name:
                            type: string
                            description: name is the site's name in spec.members.
                            maxLength: 63
                            x-kubernetes-validations:
                              - rule: self.matches('^[A-Za-z0-9][A-Za-z0-9_-]*$')
                                message: >-
                                  must be 1 to 63 letters, digits, hyphens or underscores, and start with a letter or digit
                              - rule: "!self.matches('[-_][0-9]+[-_][oO][fF][-_][0-9]+$')"
                                message: must not end like -1-of-3, which marks one file of a multi-file checkpoint
                          publicKey:
                            type: string
                            description: publicKey is the site's Ed25519 key, as gradsharding keygen prints it.
                            maxLength: 52
                            x-kubernetes-validations:
                              - rule: self.matches('^ed25519:[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=$')
                                message: >-
                                  must be a public key as 'gradsharding keygen' prints it: ed25519: and 44 characters
                          weight:
                            type: integer
                            format: int32
                            description: >-
                              weight is the site's weight in the mean, such as its number of examples. Unset means 1.
                            minimum: 1
                            maximum: 2147483647
                members:
                  type: array
                  description: >-
                    members lists the sites whose updates count. The round closes when all have delivered, or at the
                    deadline if minCount have. A change applies while the round still collects. Unset means that any
                    site's update counts.
                  maxItems: 1024
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [name]
                  items:
                    type: object
                    description: members[] is one site of the federation.
                    required: [name]
                    properties:
                      name:
                        type: string
                        description: >-
                          name identifies the member's update under updates.prefix: NAME.safetensors, NAME.npy or the
                          folder NAME/.
                        maxLength: 63
                        x-kubernetes-validations:
                          - rule: self.matches('^[A-Za-z0-9][A-Za-z0-9_-]*$')
                            message: >-
                              must be 1 to 63 letters, digits, hyphens or underscores, and start with a letter or digit
                          - rule: "!self.matches('[-_][0-9]+[-_][oO][fF][-_][0-9]+$')"
                            message: must not end like -1-of-3, which marks one file of a multi-file checkpoint
            status:
              type: object
              description: >-
                status is the state last observed by the operator. The object store is the source of truth. Unset fields
                are not known yet.
              properties:
                observedGeneration:
                  type: integer
                  format: int64
                  description: observedGeneration is the metadata.generation that this status reflects.
                  minimum: 0
                conditions:
                  type: array
                  description: >-
                    conditions are Collected (quorum met), Planned (participants fixed), Reduced (all shards done),
                    Succeeded (True once the output exists, False if the round failed), Suspended and Stalled (only
                    after a failure).
                  maxItems: 16
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    description: conditions[] describes one aspect of the round's state.
                    required: [type, status, lastTransitionTime, reason, message]
                    properties:
                      type:
                        type: string
                        description: type is the condition type.
                        maxLength: 316
                        pattern: ^[A-Z][A-Za-z]*$
                      status:
                        type: string
                        description: status is True, False or Unknown.
                        enum: ["True", "False", "Unknown"]
                      observedGeneration:
                        type: integer
                        format: int64
                        description: observedGeneration is the metadata.generation that the condition reflects.
                        minimum: 0
                      lastTransitionTime:
                        type: string
                        format: date-time
                        description: lastTransitionTime is when status last changed.
                      reason:
                        type: string
                        description: reason is a machine-readable CamelCase code for the current status.
                        minLength: 1
                        maxLength: 1024
                        pattern: ^[A-Z][A-Za-z0-9]*$
                      message:
                        type: string
                        description: >-
                          message is a human-readable explanation, with a suggested fix where there is one. It may be
                          empty.
                        maxLength: 32768
                updates:
                  type: object
                  description: updates counts the updates by outcome.
                  properties:
                    found:
                      type: integer
                      format: int32
                      description: found is the number of candidate updates under updates.prefix.
                      minimum: 0
                    accepted:
                      type: integer
                      format: int32
                      description: accepted is the number of updates that passed validation.
                      minimum: 0
                    rejected:
                      type: integer
                      format: int32
                      description: >-
                        rejected is the number of updates that failed validation. The manifest lists each with its
                        reason.
                      minimum: 0
                    ignored:
                      type: integer
                      format: int32
                      description: >-
                        ignored is the number of objects under updates.prefix whose names do not denote an update, such
                        as .pt files. The manifest counts them by suffix.
                      minimum: 0
                    excluded:
                      type: integer
                      format: int32
                      description: >-
                        excluded is the number of accepted updates that were later dropped because they had invalid
                        values or changed.
                      minimum: 0
                    members:
                      type: integer
                      format: int32
                      description: members is the number of members when collection ended, once the round has finished.
                      minimum: 0
                    awaited:
                      type: array
                      description: awaited names the members that have not delivered yet, while the round collects.
                      maxItems: 1024
                      items:
                        type: string
                        description: awaited[] is the name of a member.
                        maxLength: 63
                    firstRejection:
                      type: string
                      description: >-
                        firstRejection is the key of the first rejected update with the cause and the fix, while the
                        round collects.
                      maxLength: 4096
                    rejections:
                      type: array
                      description: >-
                        rejections lists the first 100 rejected updates of members, while the round collects. A series
                        tells each member the cause.
                      maxItems: 100
                      items:
                        type: object
                        description: rejections[] is one version of a member's update.
                        required: [key, etag, cause]
                        properties:
                          key:
                            type: string
                            description: key is the key of the update.
                            maxLength: 1024
                          etag:
                            type: string
                            description: etag identifies the version that is rejected.
                            maxLength: 1024
                          cause:
                            type: string
                            description: cause says why the round does not accept it at present.
                            maxLength: 1000
                    participants:
                      type: integer
                      format: int32
                      description: participants is the number of updates being aggregated.
                      minimum: 0
                shards:
                  type: object
                  description: shards reports the progress of the shards.
                  properties:
                    total:
                      type: integer
                      format: int32
                      description: total is the number of shards in the current plan.
                      minimum: 0
                    active:
                      type: integer
                      format: int32
                      description: active is the number of shards being processed.
                      minimum: 0
                    succeeded:
                      type: integer
                      format: int32
                      description: succeeded is the number of completed shards.
                      minimum: 0
                    retried:
                      type: integer
                      format: int32
                      description: retried is the number of invocations that were retried, for any reason.
                      minimum: 0
                    progress:
                      type: string
                      description: progress is succeeded/total, such as 5/8, for kubectl get.
                      maxLength: 32
                function:
                  type: object
                  description: function reports the memory of the functions, once the round has succeeded.
                  properties:
                    memoryMiB:
                      type: integer
                      format: int32
                      description: >-
                        memoryMiB is the memory cap of each function in MiB. On Lambda it is the deployed function's
                        size, which can exceed spec.function.memoryMiB.
                      minimum: 0
                    peakMemoryMiB:
                      type: integer
                      format: int32
                      description: >-
                        peakMemoryMiB is the highest resident memory of any invocation in the manifest, in MiB and
                        rounded up. An invocation that was killed reports none.
                      minimum: 0
                plan:
                  type: object
                  description: plan identifies the stored document that fixes the round's updates and shards.
                  properties:
                    revision:
                      type: integer
                      format: int32
                      description: >-
                        revision numbers the round's plans from 1. It increases when updates are excluded or the output
                        upload restarts.
                      minimum: 1
                    sha256:
                      type: string
                      description: sha256 is the hex digest of the stored plan.
                      maxLength: 64
                output:
                  type: object
                  description: output describes the completed output.
                  properties:
                    bytes:
                      type: integer
                      format: int64
                      description: bytes is the output's size.
                      minimum: 0
                    size:
                      type: string
                      description: size is the output's size in decimal units, such as 13.5 GB, for kubectl describe.
                      maxLength: 32
                    etag:
                      type: string
                      description: etag is the output's ETag, without quotes.
                      maxLength: 256
                    manifest:
                      type: string
                      description: manifest is the object key of the round's manifest, in the output bucket.
                      maxLength: 1024
                metrics:
                  type: object
                  description: >-
                    metrics maps each metric that the aggregated clients reported to its weighted mean. The values
                    describe the model that the clients started from and their local training, not the output.
                  maxProperties: 32
                  additionalProperties:
                    type: number
                    description: metrics[] is the weighted mean of one metric.
                memberCoverage:
                  type: object
                  description: memberCoverage holds, for each metric, how many members its mean includes.
                  maxProperties: 32
                  additionalProperties:
                    type: object
                    description: memberCoverage[] is the coverage of one metric.
                    properties:
                      count:
                        type: integer
                        format: int32
                        description: count is the number of members whose values the mean includes.
                      members:
                        type: integer
                        format: int32
                        description: members is the number of members of the round.
                warnings:
                  type: array
                  description: >-
                    warnings lists reasons why the model may not be what you expect, although the round can succeed. It
                    is set once the round is planned.
                  maxItems: 16
                  items:
                    type: object
                    description: warnings[] is one warning.
                    required: [code, message]
                    properties:
                      code:
                        type: string
                        description: code is a machine-readable CamelCase code for the kind of warning.
                        maxLength: 64
                      message:
                        type: string
                        description: message states the cause and the fix.
                        maxLength: 1024
                startTime:
                  type: string
                  format: date-time
                  description: startTime is when the operator started the round.
                completionTime:
                  type: string
                  format: date-time
                  description: completionTime is when the round succeeded or failed.
