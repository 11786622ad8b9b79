name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:  # from release.yml

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: docker://rhysd/actionlint:1.7.12
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make lint
      - run: make docs

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0  # some tests export an earlier release
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      - name: Install the proxy and the data set
        run: sudo apt-get update -qq && sudo apt-get install -y -qq tinyproxy-bin dataset-fashion-mnist
      - run: make test integration
        env:
          PYTHON: python${{ matrix.python }}

  training:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Install the data set
        run: sudo apt-get update -qq && sudo apt-get install -y -qq dataset-fashion-mnist
      - run: make torch training
        env:
          PIP_NO_CACHE_DIR: "1"  # PyTorch's wheels would take gigabytes of the runner's disk twice

  install:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make install-test

  kernels:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Select a compiler with C23, which the runner's default lacks
        run: sudo ln -s /usr/bin/gcc-14 /usr/local/bin/cc
      - run: make kernels-sanitize

  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make .venv/ready
      - name: Make the links of the package description absolute
        run: >-
          python scripts/release.py readme "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA"
          "https://raw.githubusercontent.com/$GITHUB_REPOSITORY/$GITHUB_SHA"
      - name: Build the sdist, and the wheel from it, with the locked build backend
        run: .venv/bin/uv build --no-build-isolation --python .venv/bin/python
      - name: Fail if the wheel lacks the kernels, which its build only warns about
        run: python scripts/release.py wheel dist/*.whl
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  client:
    needs: package
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        os: [windows-2025, macos-15]
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - name: Install the wheel
        run: |
          python -m pip install --require-hashes -r requirements/client.lock
          python -m pip install --no-index --find-links dist 'gradsharding[cli]'
          gradsharding --version
      - name: Run the client tests that need no embedded S3 server
        run: pytest -m "not server and not framework and not soak" tests/unit/site tests/integration/site

  macos-trial:
    needs: package
    runs-on: macos-15
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - name: Install the wheel
        run: |
          python -m pip install --require-hashes -r requirements/dev.lock
          python -m pip install --no-index --find-links dist 'gradsharding[all]'
      - name: Run trials and the demo, and check that they leave no process behind
        run: |
          ulimit -S -n 256
          pytest -m "not cluster" tests/contract/test_macos.py

  charts:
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
          version: v4.3.3
      - name: Install promtool for the tests of the alerts
        run: sudo apt-get update -qq && sudo apt-get install -y -qq --install-recommends prometheus
      - run: make .venv/ready
      - run: .venv/bin/pytest -m "cluster and not soak" tests/chart

  kind:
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
      - run: tests/e2e/kind/kind.sh try_sample
      - run: make e2e-kind
      - name: Collect the cluster's logs
        if: failure()
        run: kind export logs --name gradsharding-test "$RUNNER_TEMP/kind-logs"
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: kind-logs-${{ github.run_attempt }}
          path: ${{ runner.temp }}/kind-logs
          retention-days: 7
