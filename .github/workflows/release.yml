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
      - uses: docker/setup-qemu-action@96fe6ef7f33517b61c61be40b68a1882f3264fb8  # v4.2.0
        with:
          platforms: arm64
          cache-image: false
      - uses: docker/setup-buildx-action@37fe631027851001ddb9b187196cc803df7f5f0e  # v4.3.0
        with:
          cache-binary: false
      - uses: docker/login-action@4907a6ddec9925e35a0a9e82d7399ccc52663121  # v4.1.0
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - uses: docker/build-push-action@53b7df96c91f9c12dcc8a07bcb9ccacbed38856a  # v7.3.0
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
      - uses: azure/setup-helm@9bc31f4ebc9c6b171d7bfbaa5d006ae7abdb4310  # v5.0.1
        with:
          version: v3.22.1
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
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c  # v8.0.1
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@7245906fb61fa33a13554f9d5fb856fe61758086  # v1.14.3
