# Added to the kind config, so that the run does not spend its time waiting for Kubernetes.
featureGates: {KubeletCrashLoopBackOffMax: true}
kubeadmConfigPatches:
  # By default, a container that is killed repeatedly waits up to five minutes for its restart.
  - |
    kind: KubeletConfiguration
    crashLoopBackOff: {maxContainerRestartPeriod: 2s}
  # A leader exits when the API server is down, and its successor waits for the lease.
  # The patch has no apiVersion, because kind would ignore it on nodes that use another one.
  - |
    kind: ClusterConfiguration
    controllerManager: {extraArgs: {leader-elect: "false"}}
    scheduler: {extraArgs: {leader-elect: "false"}}
