# The long tests, and those that need a cluster, Ceph, gateways, Wine or the Lambda emulator. contributing/testing.md describes them.
name: Nightly

on:
  schedule:
    - cron: "47 2 * * *"
  workflow_dispatch:
    inputs:
      knative:
        description: Release of Knative Serving, such as 1.24.2. Leave it empty for the default.
        type: string
      node_image:
        description: Node image of kind, such as kindest/node:v1.35.0. Leave it empty for the default.
        type: string

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  kind:
    name: ${{ matrix.targets }} ${{ matrix.args }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        include:
          - targets: kind e2e-kind-all
          - targets: upgrade-test
          - targets: node-test
          - targets: chaos
            args: --seed ${{ github.run_number }}
          - targets: chaos
            args: --seed ${{ github.run_number }} --secure
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0  # the upgrade test exports the last release
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: azure/setup-helm@v5
        with:
          version: v4.3.3
      - uses: helm/kind-action@v1.15.2
        with:
          install_only: true
          version: v0.34.0
          kubectl_version: v1.38.0
      - name: Run the targets
        run: for target in $TARGETS; do make "$target"; done
        env:
          TARGETS: ${{ matrix.targets }}
          ARGS: ${{ matrix.args }}
          KNATIVE_VERSION: ${{ inputs.knative || vars.KNATIVE_VERSION }}
          E2E_KIND_IMAGE: ${{ inputs.node_image || vars.E2E_KIND_IMAGE }}
      - name: Run the store contract on the cluster's MinIO
        if: matrix.targets == 'kind e2e-kind-all'
        run: |
          settings=$(tests/e2e/kind/kind.sh print_settings)
          eval "$settings"
          S3_CONTRACT_ENDPOINT="$MINIO_ENDPOINT" .venv/bin/pytest tests/contract/test_{store,minio_policy}.py -k "external or minio_policy"

  ceph:
    runs-on: ubuntu-24.04
    container: python:3.14-slim-bookworm  # Debian 12, because the runner's own packages are another version of Ceph
    timeout-minutes: 30
    steps:
      - name: Install the tools
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates make
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: make ceph

  gateways:
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-slim-bookworm
      options: --privileged  # the tests create network namespaces
    timeout-minutes: 45
    steps:
      - name: Install the tools
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates iproute2 make openssl procps
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: make gateways
      - run: make gateways ARGS='-m soak'

  windows:
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-slim-bookworm
      options: --privileged  # the tests create a network namespace and a FUSE mount
    timeout-minutes: 45
    steps:
      - name: Install the tools
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates make
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: make windows

  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0  # some tests export an earlier release
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Install the proxy and the data set
        run: sudo apt-get update -qq && sudo apt-get install -y -qq tinyproxy-bin dataset-fashion-mnist
      - run: make demo soak
        env:
          PIP_NO_CACHE_DIR: "1"  # PyTorch's wheels would take gigabytes of the runner's disk twice

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make fuzz ARGS="--jobs 2 --seed $GITHUB_RUN_NUMBER"
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: fuzz-${{ github.run_attempt }}
          path: build/fuzz
          retention-days: 7

  lambda:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Install the proxy and AWS's Lambda emulator
        run: |
          sudo apt-get update -qq && sudo apt-get install -y -qq tinyproxy-bin
          GOBIN="$RUNNER_TEMP" go install github.com/aws/aws-lambda-runtime-interface-emulator/cmd/aws-lambda-rie@bef5c4ba774d
      - run: make kernels
      - name: Run the tests as root, who may create memory cgroups
        run: >-
          sudo env CI=true LAMBDA_RIE="$RUNNER_TEMP/aws-lambda-rie"
          .venv/bin/pytest -m cluster tests/integration/coordinator/platforms/aws_lambda tests/integration/benchmarks
