#!/usr/bin/env bash
# A kind cluster with Knative, MinIO, both images and the chart: tests/e2e/kind/kind.sh STEP...
#
#   up              create or update the cluster; runs these steps, which also work individually:
#                   create_cluster build_images load_images install_knative install_minio install_chart
#   try_sample      run the sample round
#   try_federation  run the sample federation, and save its model
#   e2e             run the end-to-end tests of the chart (needs `make .venv/ready`)
#   e2e_all         run tests/crd and every end-to-end test that can run on kind
#   e2e_seaweedfs   repeat a series and an OOM retry on a SeaweedFS that runs on this machine
#   print_settings  print the variables with which tests find the store and the images
#   remove          uninstall the chart and MinIO, and delete their namespaces
#   down            delete the cluster
#
# The steps ignore kubectl's current context. To target a cluster other than kind, set E2E_CONTEXT to its context.
# Needs docker with buildx, kind 0.31 or later, kubectl and helm. For the settings, see docs/guides/cluster-federation.md.
set -euo pipefail
HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
ROOT=$(cd "$HERE/../../.." && pwd)
METHODS=$ROOT/examples/custom_methods
METHOD_DOCKERFILE=$HERE/../custom_method/Dockerfile

KNATIVE=knative-v${KNATIVE_VERSION:-1.24.2}
KOURIER=${KNATIVE%.*}.0  # Kourier numbers its patch releases independently of Serving
CLUSTER=${E2E_KIND_CLUSTER:-gradsharding-test}
WORKERS=${E2E_KIND_WORKERS:-0}
SOURCE=${E2E_IMAGE_SOURCE:-$ROOT}  # the upgrade test also builds the images of earlier releases
SYSTEM=gradsharding-system
FEDERATION=federation
SERIES=handwriting
MODEL_FILE=${MODEL_FILE:-$ROOT/kind-demo.safetensors}
MINIO_URL=http://minio.storage.svc.cluster.local:9000
MINIO_ROOT=minioadmin  # with which the tests create their own user and buckets
PYTEST=${PYTEST:-$ROOT/.venv/bin/pytest}
WAIT_SECONDS=${WAIT_SECONDS:-300}
TIMEOUT=--timeout=${WAIT_SECONDS}s
UP_STEPS="create_cluster build_images load_images install_knative install_minio install_chart"
KIND_ONLY_STEPS="up create_cluster load_images e2e_all down"

log() { echo "kind.sh: $*" >&2; }
die() { log "$*"; exit 2; }
listed() { [[ " $2 " == *" $1 "* ]]; } # WORD LIST

# Cluster access

# Both programs get a private kubeconfig with a single context, so they cannot reach any other cluster.
# `env` bypasses these functions. In the bash of macOS before 15.4, a failing `command` triggers `set -e` even before `||`.
kubectl() { env kubectl --kubeconfig "$WORK/kubeconfig" "$@"; }
helm() { env helm --kubeconfig "$WORK/kubeconfig" "$@"; }
unset HELM_KUBECONTEXT HELM_KUBEAPISERVER

connect() {
  if [ -n "${E2E_CONTEXT:-}" ]; then
    env kubectl config view --minify --flatten --context "$E2E_CONTEXT" >"$WORK/kubeconfig" ||
      die "cannot read the context '$E2E_CONTEXT' named by E2E_CONTEXT: see \`kubectl config get-contexts\`"
  else
    kind get kubeconfig --name "$CLUSTER" >"$WORK/kubeconfig" ||
      die "cannot find the kind cluster $CLUSTER: run \`make kind\`, or set E2E_CONTEXT to the context of another test cluster"
  fi
}

rolled_out() { kubectl -n "$1" rollout status "$TIMEOUT" "${@:2}"; }

node_address() { kubectl get nodes -o jsonpath='{.items[0].status.addresses[?(@.type=="InternalIP")].address}'; }

has_workers() { [ -z "${E2E_CONTEXT:-}" ] && [[ $(kind get nodes --name "$CLUSTER") == *"$CLUSTER-worker"* ]]; }

pin_to_control_plane() { # NAMESPACE DEPLOYMENT
  has_workers || return 0
  kubectl patch -n "$1" "deployment/$2" --type json --patch-file "$HERE/on-control-plane.yaml"
}

# Print the likely causes of a failure. Events cover pods that were never created.
diagnose() {
  local get=(kubectl --request-timeout=20s get --all-namespaces)
  log "pods that are not ready:"
  "${get[@]}" pods -o "go-template-file=$HERE/unready-pods.tmpl" || return 0
  log "latest warnings:"
  "${get[@]}" events --field-selector type=Warning,involvedObject.kind!=HorizontalPodAutoscaler --sort-by .lastTimestamp --no-headers | tail -n 10
  log "series and rounds:"
  "${get[@]}" aggseries,agground -o wide 2>/dev/null
}

# Hide a command's output, unless it fails. Testing its status here would turn off `set -e` inside it.
quietly() { # CMD...
  "$@" >"$WORK/output" 2>&1
  rm "$WORK/output"
}

finish() {
  local status=$?
  exec 2>&3  # the script may have ended inside `quietly`
  if [ -f "$WORK/output" ]; then cat "$WORK/output" >&2; fi
  if [ "$status" != 0 ] && [ -s "$WORK/kubeconfig" ]; then diagnose >&2 || true; fi
  rm -rf "$WORK"
  exit "$status"
}

# Images

sha256() { if type -P sha256sum >/dev/null; then sha256sum "$@"; else shasum -a 256 "$@"; fi; }

# content_tag CONTEXT DOCKERFILE BUILD_INPUT: hash the Dockerfile, the files that it copies, and BUILD_INPUT.
content_tag() (
  local file files=()
  cd "$1"
  while read -r file; do files+=("$file"); done < <(
    sed -n 's/^COPY \([^-][^ ]*\) .*/\1/p' "$2" | while read -r file; do
      find "$file" -name __pycache__ -prune -o -type f ! -name 'libkernels-*.so' -print
    done | LC_ALL=C sort
  )
  { echo "$3"; cat "$2"; [ ${#files[@]} = 0 ] || sha256 "${files[@]}"; } | sha256 | cut -c 1-12
)

# Name the images that the user did not supply, and list those in BUILT. Knative skips tag resolution for kind.local.
name_images() {
  local base=${BASE_IMAGE:-}
  BUILT=
  [ -z "$base" ] || base+=$(docker image inspect --format '{{.Id}}' "$base" 2>/dev/null || true)
  name_image OPERATOR_IMAGE gradsharding-operator "$SOURCE" operator/Dockerfile "$base"
  name_image REDUCER_IMAGE gradsharding-reducer "$SOURCE" reducer_image/Dockerfile "$base"
  name_image MINIO_IMAGE minio "$HERE/minio" Dockerfile ""
  name_image OOM_IMAGE gradsharding-reducer-oom "$HERE/../ballast" Dockerfile "$REDUCER_IMAGE"
  name_image CUSTOM_IMAGE gradsharding-reducer-custom "$METHODS" "$METHOD_DOCKERFILE" "$REDUCER_IMAGE"
}

name_image() { # VARIABLE NAME CONTEXT DOCKERFILE BUILD_INPUT
  local tag
  [ -z "${!1:-}" ] || return 0
  tag=$(content_tag "${@:3}")
  printf -v "$1" %s "kind.local/$2:$tag"
  BUILT+=" ${!1}"
}

in_docker() { docker image inspect "$1" >/dev/null 2>&1; }

build_image() { # IMAGE DOCKER_ARGUMENT...
  if ! listed "$1" "$BUILT" || in_docker "$1"; then log "using $1"; return; fi
  # kind cannot load images with attestations.
  BUILDX_NO_DEFAULT_ATTESTATIONS=1 docker build --tag "$@"
}

on_every_node() { # IMAGE
  local nodes images
  nodes=$(kubectl get nodes -o 'jsonpath={range .items[*]}{.metadata.name} {.status.images[*].names[*]}{"\n"}{end}') || return 1
  while read -r images; do listed "$1" "$images" || return 1; done <<<"$nodes"
}

# Copy images from Docker to the nodes. A node pulls a supplied image that Docker does not have.
load() { # IMAGE...
  local image named_by_content='^kind\.local/.*:[0-9a-f]{12}$'
  for image in "$@"; do
    if [[ $image =~ $named_by_content ]]; then
      on_every_node "$image" || kind load docker-image --name "$CLUSTER" "$image"
    elif in_docker "$image"; then
      # In containerd's image store, a pulled image lists platforms whose layers are absent, which fails kind's import.
      kind load docker-image --name "$CLUSTER" "$image" || log "cannot load $image from Docker, so the node will pull it"
    fi
  done
}

build_project_images() {
  local base=(--build-arg "BASE_IMAGE=${BASE_IMAGE:-}")
  require_buildx
  build_image "$OPERATOR_IMAGE" ${BASE_IMAGE:+"${base[@]}"} --file "$SOURCE/operator/Dockerfile" "$SOURCE"
  build_image "$REDUCER_IMAGE" ${BASE_IMAGE:+"${base[@]}"} --file "$SOURCE/reducer_image/Dockerfile" --target knative "$SOURCE"
}

# image_flags VALUE IMAGE: print REPOSITORY:TAG as Helm values.
image_flags() { echo "$1.repository=${2%:*},$1.tag=${2##*:}"; }

installed_image() { kubectl get -n "$SYSTEM" deployment/gradsharding -o 'jsonpath={.spec.template.spec.containers[0].image}'; }

# The sample federation

# Print each change of the series until it ends. The timeout applies to each change, so a slow machine can finish.
follow_series() {
  local condition='.status.conditions[?(@.type=="Succeeded")]'
  local fields="{$condition.status}|{$condition.reason}|{.status.round}|{.status.delivered}|{.status.best.value}"
  local row='%-7s %-14s %-11s %s\n'
  local shown='' changed=$SECONDS current succeeded state round delivered best
  # shellcheck disable=SC2059 # the header and the rows share a format
  printf "$row" ROUND STATE DELIVERED "BEST ACCURACY"
  while [ $((SECONDS - changed)) -le "$WAIT_SECONDS" ]; do
    current=$(kubectl get -n "$FEDERATION" "aggseries/$SERIES" -o "jsonpath=$fields")
    IFS='|' read -r succeeded state round delivered best <<<"$current"
    if [ -n "$state" ] && [ "$current" != "$shown" ]; then
      # The sample starts its series together with the Job that uploads the model.
      if [ "$state" = ModelMissing ] && [ "${round:-1}" = 1 ]; then state="Waiting for the initial model"; fi
      [ -z "$best" ] || best=$(env LC_ALL=C printf %.3f "$best")
      # shellcheck disable=SC2059
      printf "$row" "$round" "$state" "$delivered" "$best"
      shown=$current
      changed=$SECONDS
    fi
    case $succeeded in
      True) return ;;
      False) abandon_series "has failed" ;;
    esac
    sleep 2
  done
  abandon_series "has made no progress for $WAIT_SECONDS s"
}

abandon_series() { # CAUSE
  log "the series $SERIES $1:"
  kubectl get -n "$FEDERATION" "aggseries/$SERIES" -o 'jsonpath={range .status.conditions[*]}{.reason}: {.message}{"\n"}{end}' >&2 || true
  log "the last lines of its Jobs:"
  kubectl logs -n "$FEDERATION" --selector job-name --prefix --tail 10 --ignore-errors >&2 || true
  exit 1
}

save_model() {
  kubectl exec -n "$FEDERATION" "deployment/$SERIES-tools" -- sh /task/final-model.sh >"$WORK/model"
  mv "$WORK/model" "$MODEL_FILE"
}

# Prerequisites

# The default node image of older versions has a Kubernetes on which Knative does not start.
require_recent_kind() {
  local version pattern='^kind v0\.([0-9]+)\.'
  version=$(kind version)
  if [[ $version =~ $pattern ]] && [ "${BASH_REMATCH[1]}" -lt 31 ]; then
    die "kind 0.31 or later is needed, found '$version': upgrade it, and run this again"
  fi
}

# The project's Dockerfiles use BUILDPLATFORM, which Docker's legacy builder does not set.
require_buildx() {
  listed "$OPERATOR_IMAGE" "$BUILT" || listed "$REDUCER_IMAGE" "$BUILT" || return 0
  docker buildx version >/dev/null 2>&1 ||
    die "Docker's buildx plugin is missing: install the package docker-buildx (Ubuntu, Homebrew), and check it with \`docker buildx version\`"
}

# Steps

up() {
  local program step
  for program in docker kind kubectl helm; do
    type -P "$program" >/dev/null || die "$program is not on PATH: install it, and run this again"
  done
  require_buildx  # before the cluster, which takes minutes
  log "this takes minutes. For details, run \`tail -F $WORK/output\`."
  for step in $UP_STEPS; do
    log "$step"
    quietly "$step"
  done
  log "the cluster is ready. Use it with \`kubectl --context kind-$CLUSTER\`, and delete it with \`$0 down\`."
}

create_cluster() {
  local current worker
  require_recent_kind
  { cat "${E2E_KIND_CONFIG:-/dev/null}"; echo; cat "$HERE/cluster.yaml"; } >"$WORK/cluster.yaml"
  for ((worker = 0; worker < WORKERS; worker++)); do
    sed -e '1,/^nodes:/d' -e 's/control-plane/worker/' "$HERE/cluster.yaml" >>"$WORK/cluster.yaml"
  done
  listed "$CLUSTER" "$(kind get clusters 2>/dev/null | tr '\n' ' ')" ||
    kind create cluster --name "$CLUSTER" --config "$WORK/cluster.yaml" --kubeconfig "$WORK/kubeconfig" --wait "${WAIT_SECONDS}s" \
      ${E2E_KIND_IMAGE:+--image "$E2E_KIND_IMAGE"}
  # Add the context to the user's kubeconfig. kind also makes it the current one, so undo that.
  current=$(env kubectl config current-context 2>/dev/null || true)
  kind export kubeconfig --name "$CLUSTER" --quiet
  [ -z "$current" ] || env kubectl config set current-context "$current" >/dev/null
}

build_images() {
  build_project_images
  build_image "$MINIO_IMAGE" "$HERE/minio"
}

load_images() {
  connect
  load "$OPERATOR_IMAGE" "$REDUCER_IMAGE" "$MINIO_IMAGE"
}

# Patch the manifests before applying them, so that repeating the step restarts nothing.
install_knative() {
  local serving=${KNATIVE_MANIFESTS:-https://github.com/knative/serving/releases/download/$KNATIVE}
  local kourier=${KNATIVE_MANIFESTS:-https://github.com/knative-extensions/net-kourier/releases/download/$KOURIER}
  connect
  pin_to_control_plane kube-system coredns
  kubectl apply -f "${serving%/}/serving-crds.yaml"
  kubectl wait --for=condition=Established "$TIMEOUT" -f "${serving%/}/serving-crds.yaml"
  mkdir -p "$WORK/knative"
  cp "$HERE/knative.yaml" "$WORK/knative/kustomization.yaml"
  if has_workers; then
    cp "$HERE/on-control-plane.yaml" "$WORK/knative/"
    echo "  - {target: {kind: Deployment}, path: on-control-plane.yaml}" >>"$WORK/knative/kustomization.yaml"
  fi
  kubectl create --dry-run=client --validate=false -o yaml -f "${serving%/}/serving-core.yaml" -f "${kourier%/}/kourier.yaml" \
    >"$WORK/knative/release.yaml"
  kubectl apply -k "$WORK/knative"
  rolled_out knative-serving deployment || abandon_knative
  rolled_out kourier-system deployment || abandon_knative
}

# The version is not checked beforehand, because supplied manifests can lower Knative's requirement.
abandon_knative() {
  local version
  version=$(kubectl get nodes -o 'jsonpath={.items[0].status.nodeInfo.kubeletVersion}') || version="an unknown version"
  log "Knative's pods have not started. Knative 1.24 needs Kubernetes 1.35 or later, and this cluster has $version."
  log "to replace an older kind cluster, run \`$0 down\`, which also deletes its stored models, unset E2E_KIND_IMAGE, and run \`make kind\`."
  exit 1
}

install_minio() {
  connect
  sed "s|MINIO_IMAGE|$MINIO_IMAGE|" "$HERE/minio/minio.yaml" | kubectl apply -f -
  pin_to_control_plane storage minio
  rolled_out storage deployment/minio
  # MinIO loses its users with its pod, so the Job runs each time.
  kubectl delete -n storage job/add-user configmap/add-user --ignore-not-found "$TIMEOUT"
  kubectl create configmap -n storage add-user --from-file "$HERE/minio/add_user.py" --from-file "$ROOT/docs/policies/minio.json"
  sed "s|OPERATOR_IMAGE|$OPERATOR_IMAGE|" "$HERE/minio/add-user.yaml" | kubectl apply -f -
  kubectl wait -n storage --for=condition=Complete "$TIMEOUT" job/add-user
}

install_chart() {
  connect
  kubectl get namespace "$FEDERATION" >/dev/null 2>&1 || kubectl create namespace "$FEDERATION"
  helm upgrade --install gradsharding "$ROOT/helm/gradsharding" --namespace "$SYSTEM" --create-namespace --take-ownership \
    --wait "$TIMEOUT" --set "watchNamespaces={$FEDERATION}" --set rbac.invitationSecrets.enabled=true \
    --set-string functions.cpuRequest=25m,operator.resources.requests.cpu=50m \
    --set-string "$(image_flags image "$OPERATOR_IMAGE"),$(image_flags functions.image "$REDUCER_IMAGE")"
}

# The round and its Job are immutable and outputs are never overwritten, so each run replaces both and uses new keys.
# The sample names a store that users supply, so its address is replaced with MinIO's.
try_sample() {
  local image shards
  connect
  image=$(installed_image)
  kubectl delete -n "$FEDERATION" agground/digits-7 job/digits-7-clients --ignore-not-found "$TIMEOUT"
  kubectl kustomize "$ROOT/crds/samples" |
    sed -e "s|image: gradsharding-operator:.*|image: $image|" -e "s|: digits/7/|: $(date +%Y%m%d-%H%M%S)/digits/7/|" \
      -e "s|http://[^ ]*\.storage\.svc[^ ]*|$MINIO_URL|" |
    kubectl apply -n "$FEDERATION" -f -
  kubectl wait -n "$FEDERATION" --for=condition=Succeeded "$TIMEOUT" agground/digits-7
  kubectl logs -n "$FEDERATION" job/digits-7-clients
  kubectl get -n "$FEDERATION" agground
  shards=$(kubectl get -n "$FEDERATION" agground/digits-7 -o 'jsonpath={.status.shards.succeeded}')
  [ "$shards" = 4 ] || { log "the sample round should have 4 shards, but had '$shards'"; exit 1; }
}

# A series would resume from its stored models, so each run replaces the sample and uses a new folder of the bucket.
try_federation() {
  local image sample=$ROOT/crds/samples/federation
  local delete=(kubectl delete -n "$FEDERATION" --ignore-not-found --cascade=foreground "$TIMEOUT")
  connect
  image=$(installed_image)
  cp -R "$sample" "$WORK/"
  sed -e "s|\"TAG\"|\"${image##*:}\"|" -e "s|OPERATOR_IMAGE|${image%:*}|" -e "s|FOLDER=$SERIES|&-$(date +%Y%m%d-%H%M%S)|" \
    "$sample/kustomization.yaml" >"$WORK/federation/kustomization.yaml"
  # A running round needs the store's Secret for its cleanup, and deleting a series does not wait for its rounds.
  quietly "${delete[@]}" "aggseries/$SERIES"
  quietly "${delete[@]}" agground --selector "gradsharding.dev/series=$SERIES"
  quietly "${delete[@]}" -k "$WORK/federation"
  quietly kubectl apply -n "$FEDERATION" -k "$WORK/federation"
  follow_series
  quietly save_model
  log "the trained model is in $MODEL_FILE"
}

print_settings() {
  local node
  connect
  node=$(node_address)
  printf 'export %s\n' {S3,MINIO}_ENDPOINT="http://$node:30009" AWS_{ACCESS_KEY_ID,SECRET_ACCESS_KEY}="$MINIO_ROOT" \
    AWS_REGION=us-east-1 E2E_OPERATOR_IMAGE="$OPERATOR_IMAGE" E2E_REDUCER_IMAGE="$REDUCER_IMAGE"
}

# The tests install releases of their own, with images built from the current sources.
with_test_settings() { # CMD...
  local setting settings=()
  print_settings >"$WORK/settings"
  while read -r _ setting; do settings+=("$setting"); done <"$WORK/settings"
  if [ -z "${E2E_CONTEXT:-}" ]; then
    build_project_images
    build_image "$OOM_IMAGE" --build-arg "REDUCER_IMAGE=$REDUCER_IMAGE" "$HERE/../ballast"
    build_image "$CUSTOM_IMAGE" --build-arg "REDUCER_IMAGE=$REDUCER_IMAGE" --file "$METHOD_DOCKERFILE" "$METHODS"
    load "$OPERATOR_IMAGE" "$REDUCER_IMAGE" "$OOM_IMAGE" "$CUSTOM_IMAGE"
  fi
  settings+=(E2E_OOM_IMAGE="$OOM_IMAGE" E2E_CUSTOM_IMAGE="$CUSTOM_IMAGE")
  env "${settings[@]}" KUBECONFIG="$WORK/kubeconfig" E2E_CONTEXT="${E2E_CONTEXT:-kind-$CLUSTER}" "$@"
}

e2e() { with_test_settings "$PYTEST" -m cluster "$ROOT"/tests/e2e/test_{kind_demo,chart_workloads,chart,samples}.py; }

e2e_all() {
  local node excluded=(
    --ignore "$ROOT/tests/e2e/test_lambda.py"         # needs AWS's Lambda emulator, and permission to create cgroups
    --ignore "$ROOT/tests/e2e/test_site_chart.py"     # mounts this machine's folders into its pods
    --ignore "$ROOT/tests/e2e/test_large_updates.py"  # needs 14 GB of disk
    --ignore "$ROOT/tests/e2e/test_company_cluster.py"  # needs the programs minio and nginx
  )
  connect
  node=$(node_address)
  kubectl apply -f "$HERE/gateway.yaml"
  with_test_settings env E2E_GATEWAY="$node:30080" E2E_LONG=1 "$PYTEST" -m cluster "${excluded[@]}" "$ROOT"/tests/{crd,e2e}
}

e2e_seaweedfs() {
  with_test_settings env PYTHONPATH="$ROOT/tests" "$ROOT/.venv/bin/python" -m e2e.kind.with_seaweedfs \
    "$PYTEST" -m cluster "$ROOT"/tests/e2e/test_chart_workloads.py
}

# Rounds go first, because their cleanup needs the operator.
remove() {
  local crds crd
  connect
  crds=$(kubectl get crd aggregation{series,rounds}.gradsharding.dev --ignore-not-found -o name)
  for crd in $crds; do kubectl delete "${crd#*/}" --all -n "$FEDERATION" "$TIMEOUT"; done
  helm uninstall gradsharding --namespace "$SYSTEM" --ignore-not-found
  kubectl delete namespace "$SYSTEM" "$FEDERATION" storage --ignore-not-found --wait "$TIMEOUT"
}

down() { kind delete cluster --name "$CLUSTER"; }

run_step() {
  local started=$SECONDS
  log "$1"
  "$1"
  log "$1 took $((SECONDS - started)) s"
}

[ $# -gt 0 ] || { sed -n '2,/^set /s/^# \{0,1\}//p' "$0" >&2; exit 2; }
[[ $WAIT_SECONDS =~ ^[1-9][0-9]*$ ]] || die "WAIT_SECONDS must be a positive integer, got '$WAIT_SECONDS'"
[[ $WORKERS =~ ^(0|[1-9][0-9]*)$ ]] || die "E2E_KIND_WORKERS must be a number of nodes, got '$WORKERS'"
[[ $KNATIVE =~ ^knative-v[0-9]+\.[0-9]+\.[0-9]+$ ]] || die "KNATIVE_VERSION must be a release such as 1.24.2, got '$KNATIVE_VERSION'"
for image in ${OPERATOR_IMAGE:-} ${REDUCER_IMAGE:-} ${OOM_IMAGE:-} ${CUSTOM_IMAGE:-}; do
  [[ ${image##*/} == *:* ]] || die "the image '$image' has no tag: use REPOSITORY:TAG"
done
for step in "$@"; do
  listed "$step" "up $UP_STEPS try_sample try_federation e2e e2e_all e2e_seaweedfs print_settings remove down" || die "unknown step '$step': run $0 without arguments for a list"
  if [ -n "${E2E_CONTEXT:-}" ] && listed "$step" "$KIND_ONLY_STEPS"; then die "the step '$step' works only on kind: unset E2E_CONTEXT"; fi
done
WORK=$(mktemp -d)
exec 3>&2
trap finish EXIT
name_images
for step in "$@"; do run_step "$step"; done
