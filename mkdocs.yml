site_name: GradsSharding
site_description: Serverless aggregation for federated learning
strict: true
hooks: [scripts/site_hooks.py]

theme:
  name: material
  font: false  # no requests to a font service
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [operator, reducer_image]
          options:
            filters: ["!^_"]
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Start:
      - Overview: index.md
      - guides/simulate.md
      - quickstart.md
  - Guides:
      - guides/average.md
      - guides/clients.md
      - guides/models.md
      - guides/series.md
      - guides/join.md
      - guides/trainer.md
      - guides/site.md
      - guides/federation.md
      - guides/secure-aggregation.md
      - guides/differential-privacy.md
      - guides/slow-sites.md
      - guides/evaluation.md
      - guides/troubleshooting-federation.md
      - guides/compression.md
      - guides/large-model.md
      - guides/long-series.md
      - guides/steering.md
      - guides/reports.md
      - guides/python.md
      - guides/kubernetes.md
      - guides/kind.md
      - guides/cluster-integration.md
      - guides/troubleshooting.md
      - guides/upgrading.md
      - guides/lambda.md
      - guides/stores.md
      - guides/flower.md
      - guides/nvflare.md
      - Example: examples/digits-torch.md
  - Concepts:
      - concepts/architecture.md
      - concepts/protocol.md
      - concepts/methods.md
      - concepts/security.md
      - concepts/secure-aggregation.md
      - concepts/privacy.md
      - concepts/comparison.md
      - concepts/glossary.md
  - Reference:
      - reference/round.md
      - reference/series.md
      - reference/series-behavior.md
      - reference/cli.md
      - reference/python.md
      - reference/updates.md
      - reference/clients.md
      - reference/training.md
      - reference/members.md
      - reference/slow-sites.md
      - reference/evaluation.md
      - reference/compression.md
      - reference/average.md
      - reference/reports.md
      - reference/adapters.md
      - reference/operator.md
      - reference/chart.md
      - reference/lambda.md
      - reference/stores.md
      - reference/conditions.md
      - reference/errors.md
      - reference/warnings.md
      - reference/store-checks.md
      - reference/formats.md
      - reference/manifest.md
      - reference/metrics.md
      - reference/limits.md
      - reference/compatibility.md
  - Benchmarks:
      - benchmarks/summary.md
      - benchmarks/results.md
      - benchmarks/cost.md
      - benchmarks/reliability.md
      - benchmarks/methodology.md
      - benchmarks/running.md
  - Project:
      - project/contributing.md
      - releasing.md
      - project/changelog.md
      - project/security.md
      - Design decisions:
          - decisions/README.md
          - decisions/aggregation.md
          - decisions/clients.md
          - decisions/dependencies.md
          - decisions/kernels.md
          - decisions/operator.md
          - decisions/reducer.md
          - decisions/rounds.md
          - decisions/series.md
