kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
name: gradsharding-test
nodes:  # last, because kind.sh appends the workers
  - role: control-plane
