"""Aggregate two updates of a 7B language model in Knative pods of 128 MiB, and check every element.

    python -m benchmarks full_size --endpoint URL --operator-image NAME:TAG --reducer-image NAME:TAG

The updates are Hugging Face shards in BF16, with the tensor names and shapes of Llama 2 7B and
generated values. MinIO needs 41 GB of disk, or 1.6 GB plus 1.2 GB for each of --layers.
The round is timed from its creation, before any reducer runs, until its status reports success.

Needs kubectl, Helm, an otherwise idle cluster with Knative, and MinIO, whose root user is in
AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. The default cluster is the one from `make kind`, not the
current context. The run creates and removes one namespace, Helm release and bucket. If the cluster
has no CRDs, the release installs them, and they stay.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from harness.arguments import parser_for, positive
from harness.layouts import Layout, decoder
from harness.real_models import INDEX
from suites.cluster import add_cluster_options, installed
from suites.full_size.checkpoints import OUTPUT, UPDATES, Checkpoints
from suites.full_size.measuring import FUNCTION, measure_round
from suites.full_size.values import WEIGHTS
from suites.many_series.phases import say
from suites.many_series.workload import REGION, SECRET_NAME
from suites.micro.recording import add_output_option, record, save

from gradsharding._shared.parallel import parallel_map

if TYPE_CHECKING:
    from suites.many_series.release import Release
    from suites.many_series.store import Store

LAYERS = 32
_TIMEOUT_SECONDS = 3600


def llama(layers: int) -> Layout:
    """Return the layout of Llama 2 7B, with this many layers."""
    return replace(decoder(layers, width=4096, inner=11_008), dtype="BF16")


def round_resource(endpoint: str, bucket: str) -> dict[str, Any]:
    """Return the round, whose output has the same files as the updates."""
    count = len(WEIGHTS)
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationRound",
        "metadata": {"name": "full-size"},
        "spec": {
            "store": {"endpoint": endpoint, "region": REGION, "credentialsSecretName": SECRET_NAME},
            "updates": {"bucket": bucket, "prefix": UPDATES, "minCount": count, "maxCount": count},
            "output": {"bucket": bucket, "key": OUTPUT + INDEX, "split": "AsUpdates"},
            "function": FUNCTION,
        },
    }


def measure(release: Release, store: Store, layout: Layout) -> dict[str, Any]:
    """Upload the updates, time the round and check its output."""
    load = os.getloadavg()[0]
    checkpoints = Checkpoints(store.bucket, layout)
    say(f"uploading {len(WEIGHTS)} updates of {layout.size / 1e9:.1f} GB")
    parallel_map(checkpoints.upload, list(WEIGHTS), len(WEIGHTS), name="upload")

    resource = round_resource(store.endpoint, store.bucket.name)
    figures = measure_round(release, resource, store.bucket, _TIMEOUT_SECONDS)

    say("checking every element")
    return {
        "checked_elements": checkpoints.check_output(),
        "model_bytes": layout.size,
        "tensors": len(layout.tensors),
        "files": len(checkpoints.files),
        **figures,
        "load": round(load, 1),
    }


def main() -> None:
    """Install the operator, measure, save the result and clean up."""
    parser = parser_for(__doc__)
    add_cluster_options(parser)
    parser.add_argument(
        "--layers",
        type=positive,
        default=LAYERS,
        metavar="N",
        help="the model's size, in layers of 405 MB (default: %(default)s)",
    )
    add_output_option(parser)
    options = parser.parse_args()
    with installed("full-size", parser, options) as (release, store):
        run = record(measure(release, store, llama(options.layers)), layers=options.layers)
        run["surroundings"] |= {
            # The other arguments name private hosts.
            "command": f"python -m benchmarks full_size --layers {options.layers}",
            "kubernetes": release.kubernetes_version(),
        }
        save("full_size", run, options.output, options.layers == LAYERS)
