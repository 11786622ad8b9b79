# `skaffold dev` rebuilds both images on every change and redeploys the operator, which watches gradsharding-system.
#
#   skaffold dev -p kind                                            the cluster from `make kind`
#   skaffold dev --kube-context=NAME --default-repo=REGISTRY/PATH   any other cluster
#   skaffold dev -p lambda ...                                      also deploy the reducer to AWS Lambda
#
# To run the sample, copy the operator's image into crds/samples/kustomization.yaml and apply it:
#
#   kubectl --context NAME get -n gradsharding-system deployment -o jsonpath='{..image}'
#   kubectl --context NAME apply -n gradsharding-system -k crds/samples
apiVersion: skaffold/v4beta13
kind: Config
metadata:
  name: gradsharding
build:
  artifacts:
    - image: gradsharding-operator
      docker:
        dockerfile: operator/Dockerfile
    - image: gradsharding-reducer
      docker:
        dockerfile: reducer_image/Dockerfile
        target: knative
  local:
    useBuildkit: true
deploy:
  # Never deploy to the current context implicitly. --kube-context overrides this.
  kubeContext: kind-gradsharding-test
  helm:
    releases:
      - name: gradsharding
        chartPath: helm/gradsharding
        namespace: gradsharding-system
        createNamespace: true
        # A pushed image keeps its tag from one edit to the next, so only the digest replaces it. An image
        # that is not pushed has no digest, but a new tag: https://skaffold.dev/docs/taggers/
        setValueTemplates:
          image.repository: "{{.IMAGE_REPO_gradsharding_operator}}"
          image.tag: "{{.IMAGE_TAG_gradsharding_operator}}"
          image.digest: "{{.IMAGE_DIGEST_gradsharding_operator}}"
          functions.image.repository: "{{.IMAGE_REPO_gradsharding_reducer}}"
          functions.image.tag: "{{.IMAGE_TAG_gradsharding_reducer}}"
          functions.image.digest: "{{.IMAGE_DIGEST_gradsharding_reducer}}"
profiles:
  # Images are loaded into the nodes, not pushed. Knative skips tag resolution for kind.local.
  - name: kind
    activation:
      - kubeContext: ^kind-gradsharding-test$
    build:
      local:
        push: false
        useBuildkit: true
    patches:
      - {op: replace, path: /build/artifacts/0/image, value: kind.local/gradsharding-operator}
      - {op: replace, path: /build/artifacts/1/image, value: kind.local/gradsharding-reducer}
      - op: replace
        path: /deploy/helm/releases/0/setValueTemplates
        value:
          image.repository: "{{.IMAGE_REPO_kind_local_gradsharding_operator}}"
          image.tag: "{{.IMAGE_TAG_kind_local_gradsharding_operator}}"
          functions.image.repository: "{{.IMAGE_REPO_kind_local_gradsharding_reducer}}"
          functions.image.tag: "{{.IMAGE_TAG_kind_local_gradsharding_reducer}}"
  # Also deploy the reducer to AWS Lambda, using your shell's AWS credentials. The function must already exist,
  # and the operator needs an IAM role: see docs/guides/lambda.md.
  - name: lambda
    patches:
      - op: add
        path: /deploy/helm/hooks
        value:
          after:
            - host:
                command: [.venv/bin/gradsharding, lambda, deploy, --function, gradsharding-reducer]
