# `make generate` writes the values table in README.md from these comments.

image:
  # Repository of your image, which has your training code and the `gradsharding` package. Required.
  repository: ""
  # Image tag. Required without a digest. Quote a tag that looks like a number, or use `--set-string`.
  tag: ""
  # Image digest (`sha256:...`). Overrides the tag.
  digest: ""
  # Image pull policy.
  pullPolicy: IfNotPresent
  # Names of image pull secrets.
  pullSecrets: []
  # The image's Python that has `gradsharding`. The image's entrypoint is not run.
  python: python3

join:
  # The trainer that `gradsharding join` runs in each round, such as `python train.py`. Set either this or `command`, unless `join.args` has `--function`, or an evaluator's `--evaluate` or `--test`.
  exec: ""
  # Further arguments of `join`, such as `[--num-examples=812, --retries=3]`.
  args: []

# A script that uses `federate` or `Site`, such as `[python, train.py]`. It runs without a shell, exactly as written.
command: []

invitation:
  # Secret with the invitation in its key `invitation.json`. Defaults to `RELEASE-invitation`.
  secretName: ""
  # Create that Secret empty, for the operator to fill. The series must be in the same namespace.
  create: false

secure:
  # For secure aggregation, the Secret with the file from `gradsharding keygen` in its key `site.key`.
  keySecretName: ""
  # For secure aggregation, the fingerprint of the roster to pin, from `gradsharding roster`.
  roster: ""

state:
  # PersistentVolumeClaim to mount at `/state`, one per site. By default the chart creates `RELEASE-state`, and keeps
  # it on uninstall.
  existingClaim: ""
  # Size of the created claim. `gradsharding plan` shows what a site needs; add your checkpoints, caches and
  # temporary files. Raising it starts a new Job, and needs a storage class that allows expansion.
  size: 10Gi
  # Storage class of the created claim. Defaults to the cluster's.
  storageClassName: ""

data:
  # PersistentVolumeClaim with your data, to mount read-only at `/data`.
  existingClaim: ""

# Further volumes, in pod `volumes` format.
volumes: []
# Their mounts, in container `volumeMounts` format.
volumeMounts: []
# Further environment variables, in container `env` format. One with the name of a chart's variable replaces it.
env: []

proxy:
  # Proxy for HTTP and HTTPS, such as `http://proxy.example:3128`. If it needs a password, leave this empty and set
  # `HTTPS_PROXY` from a Secret in `env`.
  url: ""
  # Hosts to reach without the proxy, separated by commas.
  noProxy: ""
# Secret whose key `ca.crt` has further CA certificates for connections to the store.
caSecretName: ""

# Container resources, such as `{limits: {nvidia.com/gpu: 1, memory: 32Gi}}`.
resources: {}
# Size limit of `/dev/shm`, which PyTorch's data loaders and NCCL use. Its content counts as the container's memory.
sharedMemory: 2Gi
# Crashes to retry over the life of the Job. Drains, preemptions and outages do not count.
backoffLimit: 6
# Seconds between SIGTERM and SIGKILL for your command. Raise it if your script saves a checkpoint then.
terminationGracePeriodSeconds: 30

# Node selector for the pod.
nodeSelector: {}
# Tolerations for the pod.
tolerations: []
# Affinity for the pod.
affinity: {}
# PriorityClass for the pod.
priorityClassName: ""
# RuntimeClass for the pod, such as `nvidia`.
runtimeClassName: ""
# Existing ServiceAccount for the pod. Its API token is not mounted.
serviceAccountName: ""

# Labels for all objects and the pod.
commonLabels: {}
# The earlier name of `commonLabels`. If both set a label, this value applies.
labels: {}
# Extra annotations for the pod.
podAnnotations: {}

# Do not set `runAsUser`, `runAsGroup` and `fsGroup`, for clusters that assign them, such as OpenShift.
omitUserAndGroup: false

podSecurityContext:
  # The pod's user, which the image need not know.
  runAsUser: 65532
  # The pod's primary group.
  runAsGroup: 65532
  # The group through which the user reads the Secrets and writes to `/state`.
  fsGroup: 65532
  # Do not change the permissions of every file at each start.
  fsGroupChangePolicy: OnRootMismatch
  # Required by the restricted Pod Security Standard.
  runAsNonRoot: true
  # Required by the restricted Pod Security Standard.
  seccompProfile: {type: RuntimeDefault}

securityContext:
  # Let the container write only to its volumes.
  readOnlyRootFilesystem: true
  # Required by the restricted Pod Security Standard.
  allowPrivilegeEscalation: false
  # Required by the restricted Pod Security Standard.
  capabilities: {drop: [ALL]}
