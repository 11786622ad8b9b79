#!/usr/bin/env bash
# Stand in for kubectl, helm, kind, docker and pytest, and log each call as PROGRAM<tab>CONTEXT<tab>ARGUMENTS.
# A kubeconfig here is just {"current-context": "NAME"}. CONTEXT is "-" for calls that contact no cluster.
program=${0##*/} config=$KUBECONFIG context='' arguments=()
while [ $# -gt 0 ]; do
  case $1 in
    --kubeconfig) config=$2; shift ;;
    --context | --kube-context) context=$2; shift ;;
    --request-timeout=*) ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
set -- "${arguments[@]}"
[ "$program" != helm ] || context=${context:-$HELM_KUBECONTEXT}
[ -n "$context" ] || [ ! -f "$config" ] || IFS='"' read -r _ _ _ context _ <"$config"
case "$program $1" in kind* | docker* | "kubectl config") target=- ;; *) target=$context ;; esac
printf '%s\t%s\t%s\n' "$program" "$target" "$*" >>"$STUB_STATE/calls"

kubeconfig() { echo "{\"current-context\": \"$1\"}"; }
[ -z "$STUB_FAIL" ] || [[ "$program $*" != *"$STUB_FAIL"* ]] || exit 1
case "$program $*" in
  "kind version") echo "kind v${STUB_KIND:-0.31.0} go1.25.5 linux/amd64" ;;
  "kind get kubeconfig"*) kubeconfig "kind-$4" ;;
  "kind get nodes"*) echo "$STUB_NODES" ;;
  "kind get clusters") echo "${STUB_NODES%%-control-plane*}" ;;
  "kind create"*) kubeconfig "kind-$4" >"$config"; cp "$6" "$STUB_STATE/cluster.yaml" ;;
  "kind export"*) kubeconfig "kind-$4" >"$config" ;;
  "kubectl config current-context") echo "$context" ;;
  "kubectl config set current-context"*) kubeconfig "$4" >"$config" ;;
  "kubectl config view"*) kubeconfig "$context" ;;
  "kubectl get crd"*) echo crd/aggregationseries.gradsharding.dev crd/aggregationrounds.gradsharding.dev ;;
  "kubectl get nodes "*kubeletVersion*) echo v1.34.0 ;;
  "kubectl get "*" pods "*) echo "federation/reducer-1: Unschedulable: Insufficient cpu" ;;
  "kubectl get "*" deployment/"*) echo localhost:5000/operator:123 ;;
  "kubectl get "*" aggseries/"*) echo "${STUB_SERIES:-True|Finished|4|3/3|0.875}" ;;
  "kubectl get "*" agground/"*) echo "${STUB_SHARDS:-4}" ;;
  "kubectl kustomize "*) cat "$2/round.yaml" ;;
  "kubectl exec"*) echo "the model" ;;
  "kubectl apply"*" -k "*) cat "${!#}/kustomization.yaml" >>"$STUB_STATE/applied" ;;
  "kubectl apply"*"-f -") cat >>"$STUB_STATE/applied" ;;
  "docker build "*) echo "$3" >>"$STUB_STATE/images" ;;
  "docker image inspect"*) grep -qsxF "${!#}" "$STUB_STATE/images" ;;
esac
