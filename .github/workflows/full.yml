# Tests of what rarely changes, as in `.ci/run --full`.
name: Full

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:  # from release.yml

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  arm64:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Install the arm64 emulator
        run: sudo apt-get update -qq && sudo apt-get install -y -qq qemu-user
      - run: make kernels-arm64

  models:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make models
        env:
          PIP_NO_CACHE_DIR: "1"  # PyTorch's wheels would take gigabytes of the runner's disk twice

  benchmarks:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make benchmark-tests

  adapters:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make jax flower flower-oldest nvflare tracking

  keras:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make keras

  install:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make install-test-large

  helm3:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: azure/setup-helm@v5
        with:
          version: v3.22.2
      - name: Install promtool for the tests of the alerts
        run: sudo apt-get update -qq && sudo apt-get install -y -qq --install-recommends prometheus
      - run: make .venv/ready
      - run: .venv/bin/pytest -m "cluster and not soak" tests/chart

  seaweedfs:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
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
      - run: make .venv/ready
      - run: make kind
      - run: tests/e2e/kind/kind.sh e2e_seaweedfs
