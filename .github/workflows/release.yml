# Publishes a tagged version. contributing/releasing.md has the setup and the steps.
# The trusted publisher on PyPI names this file and the environment `pypi`.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

concurrency:
  group: release-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    outputs:
      version: ${{ steps.check.outputs.version }}
      registry: ${{ steps.check.outputs.registry }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
      - name: Validate the tag against the package, the charts and the changelog
        id: check
        run: |
          python3 scripts/release.py check "$GITHUB_REF_NAME"
          echo "version=${GITHUB_REF_NAME#v}" >> "$GITHUB_OUTPUT"
          # Image names must be lowercase.
          echo "registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >> "$GITHUB_OUTPUT"

  ci:
    needs: version
    permissions:
      contents: read
    uses: ./.github/workflows/ci.yml

  full:
    needs: version
    permissions:
      contents: read
    uses: ./.github/workflows/full.yml

  images:
    name: ${{ matrix.image }} (${{ matrix.platforms }})
    needs: [version, ci, full]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
      packages: write
    strategy:
      fail-fast: false
      matrix:
        include:
          - image: gradsharding-operator
            file: operator/Dockerfile
            platforms: linux/amd64,linux/arm64
            provenance: true
          - image: gradsharding-reducer
            file: reducer_image/Dockerfile
            target: knative
            platforms: linux/amd64,linux/arm64
            provenance: true
          # Lambda rejects image indexes, which several platforms or an attestation would produce.
          - image: gradsharding-reducer-lambda
            suffix: -amd64
            file: reducer_image/Dockerfile
            target: aws-lambda
            platforms: linux/amd64
            provenance: false
          - image: gradsharding-reducer-lambda
            suffix: -arm64
            file: reducer_image/Dockerfile
            target: aws-lambda
            platforms: linux/arm64
            provenance: false
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
      - uses: docker/setup-qemu-action@99012661954931238ded8c8b007157a8430204e1  # v4.4.0
        with:
          platforms: arm64
          cache-image: false
      - uses: docker/setup-buildx-action@f87e5991a6d7451dcb8d9637bfbc97413f497069  # v4.4.1
        with:
          cache-binary: false
      - uses: docker/login-action@8aa5831fb8d48d8f76594c7ddde61ae58019f550  # v4.8.0
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - uses: docker/build-push-action@c3c9e263c25d99ce0380d002d59b67737d91b0dc  # v7.4.0
        with:
          context: .
          file: ${{ matrix.file }}
          target: ${{ matrix.target }}
          platforms: ${{ matrix.platforms }}
          provenance: ${{ matrix.provenance }}
          build-args: |
            VERSION=${{ needs.version.outputs.version }}
            REVISION=${{ github.sha }}
          labels: org.opencontainers.image.source=${{ github.server_url }}/${{ github.repository }}
          tags: ${{ needs.version.outputs.registry }}/${{ matrix.image }}:${{ needs.version.outputs.version }}${{ matrix.suffix }}
          push: true

  chart:
    needs: [version, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: read
      packages: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
      REGISTRY: ${{ needs.version.outputs.registry }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
      - uses: azure/setup-helm@2f5e7bc67f1f9972ab16657bb795f36d8f04de0e  # v5.1.0
        with:
          version: v4.3.3
      - name: Package the chart with the published images as its defaults
        run: |
          python3 scripts/release.py chart "$REGISTRY" build/chart
          helm package build/chart --destination build
          helm lint --strict "build/gradsharding-$VERSION.tgz"
      - name: Package the site's chart
        run: |
          helm package helm/gradsharding-site --destination build
          helm lint --strict "build/gradsharding-site-$VERSION.tgz" --set image.repository=site,image.tag=v1,join.exec=train
      - name: Push the charts
        env:
          TOKEN: ${{ github.token }}
        run: |
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm push "build/gradsharding-$VERSION.tgz" "oci://$REGISTRY/charts"
          helm push "build/gradsharding-site-$VERSION.tgz" "oci://$REGISTRY/charts"

  # Last, because PyPI never accepts a file twice. The files are those that the client job tested.
  pypi:
    needs: chart
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333  # v8.0.2
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@7245906fb61fa33a13554f9d5fb856fe61758086  # v1.14.3
