# `make generate` writes the values table in README.md from these comments.

# Base name of all chart objects. Defaults to the release name.
fullnameOverride: ""
# Labels for all objects and pods of the chart, and for the functions and rounds that the operator creates. A more
# specific value, such as `functions.labels`, overrides them.
commonLabels: {}

# Namespaces to watch for rounds and series. Each must exist and gets a Role. Defaults to the release namespace.
watchNamespaces: []
# Watch all namespaces instead. This creates a ClusterRole that can read every Secret.
clusterWide: false

# Hosts or host:port pairs that rounds may use as `spec.store.endpoint` (and, on Lambda, `publicEndpoint`). `*` is a
# wildcard. Loopback addresses, link-local addresses and the API server are always denied.
allowedEndpoints:
  - "*.svc"
  - "*.svc.cluster.local"
  - "s3.*.amazonaws.com"
  - "s3.*.amazonaws.com.cn"

# Let rounds without `spec.store.credentialsSecretName` use the operator's own credentials. Anyone who can create
# rounds in a watched namespace then has the operator's store access.
ambientCredentials: false

# Apply `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` from `operator.env` to the operator's store requests. Functions
# always connect directly.
storeProxy: false

image:
  # Operator image repository, as printed by `make images REGISTRY=host/path`. Required.
  repository: ""
  # Operator image tag. Defaults to the chart's appVersion.
  tag: ""
  # Operator image digest (`sha256:...`). Overrides the tag.
  digest: ""
  # Operator image pull policy.
  pullPolicy: IfNotPresent
  # Names of image pull secrets in the release namespace.
  pullSecrets: []

operator:
  # Resources for the single operator pod. Raise them for hundreds of series.
  resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 512Mi}}
  # PriorityClass for the operator pod.
  priorityClassName: ""
  # Node selector for the operator pod.
  nodeSelector: {}
  # Tolerations for the operator pod. The chart adds 10 seconds for `node.kubernetes.io/not-ready` and
  # `node.kubernetes.io/unreachable`, unless one of these matches that taint.
  tolerations: []
  # Affinity for the operator pod.
  affinity: {}
  # Extra labels for the operator pod.
  podLabels: {}
  # Extra annotations for the operator pod.
  podAnnotations: {}
  # Extra environment variables, in container `env` format. `HTTPS_PROXY` applies to AWS Lambda, and to stores only
  # with `storeProxy`. Set the Lambda region per round, in `spec.function.lambda.region`.
  env: []
  # Log format: `json` or `plain`.
  logFormat: json
  # Do not set `runAsUser` and `runAsGroup`, for clusters that assign them, such as OpenShift.
  omitUserAndGroup: false
  # Fields that replace the defaults in the pod security context of the operator and the test pod: non-root user and
  # group 65532, the `RuntimeDefault` seccomp profile and a TCP keepalive sysctl. `null` or `[]` removes a field.
  podSecurityContext: {}
  # The same for their container: read-only root file system, no privilege escalation, all capabilities dropped.
  securityContext: {}

serviceAccount:
  # Create a ServiceAccount. If false, `serviceAccount.name` must name an existing one.
  create: true
  # ServiceAccount name. Defaults to the base name of the chart objects.
  name: ""
  # ServiceAccount annotations. `eks.amazonaws.com/role-arn` gives the operator an IAM role for Lambda and
  # `ambientCredentials`.
  annotations: {}

rbac:
  # Create the operator's roles and bindings.
  create: true
  # Secrets that the operator may read in the watched namespaces. Empty means all, so anyone who can create rounds
  # there can use any Secret as store credentials.
  secretNames: []
  invitationSecrets:
    # Let the operator get and patch Secrets in the watched namespaces, to keep invitations in those that a series
    # names in `spec.members[].secretName`.
    enabled: false
    # Secrets to which this permission is limited. Empty means all. Required with `rbac.secretNames`.
    names: []
  # Let the operator finalize rounds in a namespace that is being deleted. This creates a ClusterRole that can only
  # patch rounds.
  namespaceDeletion: true
  # Let the operator look up the API server's own addresses, to reject them as store endpoints. This creates a Role in
  # the namespace `default`.
  apiServerEndpoints: true
  # Extend the built-in view, edit and admin roles to rounds and series.
  aggregate: true

crds:
  # Install and upgrade the CRDs. Enable this for only one release per cluster.
  enabled: true
  # Keep the CRDs on uninstall. If false, uninstalling deletes every round and series in the cluster, and running
  # rounds block it, so delete them first.
  keep: true

functions:
  image:
    # Reducer image repository, as printed by `make images REGISTRY=host/path`. Required.
    repository: ""
    # Reducer image tag. Defaults to the chart's appVersion. Knative resolves it to a digest once per function.
    tag: ""
    # Reducer image digest (`sha256:...`), as printed by `make images`. Overrides the tag, so set it at every upgrade.
    digest: ""
  # Names of image pull secrets, which must exist in each round's namespace.
  pullSecrets: []
  # CPU request per function. Memory comes from the round's `spec.function.memoryMiB`.
  cpuRequest: 250m
  # Delete a function after it has been unused for this many seconds. At least 60.
  idleSeconds: 3600
  # Fail a round after it has been unable to start any function pod for this many seconds. At least 10.
  startSeconds: 600
  # Node selector for function pods. Requires `kubernetes.podspec-nodeselector` in Knative's `config-features`.
  nodeSelector: {}
  # Tolerations for function pods. Requires `kubernetes.podspec-tolerations` in Knative's `config-features`.
  tolerations: []
  # Affinity for function pods. Requires `kubernetes.podspec-affinity` in Knative's `config-features`.
  affinity: {}
  # Topology spread constraints for function pods. Requires `kubernetes.podspec-topologyspreadconstraints` in Knative's
  # `config-features`.
  topologySpreadConstraints: []
  # PriorityClass for function pods. Requires `kubernetes.podspec-priorityclassname` in Knative's `config-features`.
  priorityClassName: ""
  # Extra labels for function pods.
  labels: {}
  # Extra annotations for function pods.
  annotations: {}
  # Fields that replace the defaults in the reducer container's security context, which sets no user and meets the
  # restricted Pod Security Standard. `null` removes a field.
  securityContext: {}
  # Pod security context for function pods. Requires `kubernetes.podspec-securitycontext` in Knative's
  # `config-features`.
  podSecurityContext: {}

lambda:
  # Names of the AWS Lambda functions that rounds may invoke. `*` is a wildcard. Empty means none.
  functions: ["gradsharding-*"]

metrics:
  # Export gauges for each series, which the dashboard's Series row and the alert for stalled series need. Anyone who
  # can reach the metrics port then sees the names of all series.
  perSeries: false
  serviceMonitor:
    # Create a ServiceMonitor for Prometheus Operator.
    enabled: false
    # Scrape interval.
    interval: 30s
    # Labels that Prometheus uses to select the ServiceMonitor.
    labels: {}
  prometheusRule:
    # Create alerts for failed rounds, blocked work, silent sites, frequent retries, an unresponsive operator and, with
    # `metrics.perSeries`, stalled series.
    enabled: false
    # Labels that Prometheus uses to select the PrometheusRule.
    labels: {}
    # Alert when the ratio of retries to completed invocations exceeds this value.
    retryRatio: 0.2
    # Alert when a series has produced no model for this many seconds. Set it above your longest round. At least 60.
    stalledSeconds: 21600
  dashboard:
    # Create a ConfigMap with a dashboard for Grafana's sidecar.
    enabled: false
    # Labels that the sidecar uses to select the ConfigMap.
    labels: {grafana_dashboard: "1"}

networkPolicy:
  # Restrict operator and function traffic. Requires `networkPolicy.store` and a network plugin that enforces
  # NetworkPolicy.
  enabled: false
  # Egress rules for the store, applied to the operator and functions. Functions can reach only the store and DNS.
  store: []
  # Egress rules for the API server and AWS, applied to the operator. The default restricts only ports, because
  # addresses vary by cluster.
  apiServer: [{ports: [{port: 443}, {port: 6443}]}]
  # Egress rules for DNS. The default restricts only ports, so functions can reach any host on port 53 until you
  # specify your DNS servers.
  dns: [{ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]}]
  # Namespaces of Knative and its ingress, through which the operator invokes functions.
  knativeNamespaces: [knative-serving, kourier-system]
  # NetworkPolicy peers that may read the operator's metrics. Empty means all.
  metricsFrom: []
  # Namespaces that get the function policy. Defaults to the watched namespaces. Required with `clusterWide`.
  functionNamespaces: []
  # Additional egress rules for the operator, functions and test pod, such as for a service mesh.
  extraEgress: []
  # Additional ingress rules for the same pods.
  extraIngress: []

tests:
  # Let `helm test` check Knative. Disable this if all rounds run on AWS Lambda.
  knative: true
  # Extra labels for the test pod.
  podLabels: {}
  # Extra annotations for the test pod.
  podAnnotations: {}
