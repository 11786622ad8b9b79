"""Count all requests of a round in a series of invited sites with ResNet-18, on MinIO.

The sites deliver as soon as they have the model, and the round is planned for Lambda. The count
includes the polls while a round runs, so a busy machine adds a few reads.
"""

from __future__ import annotations

import os
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import safetensors.numpy
from analysis.table_cells import CLIENTS, MODELS
from baselines.ours import ON_LAMBDA
from harness.arguments import parser_for
from harness.backend import BUCKET
from suites.micro.recording import add_output_option, record, save
from suites.paper.store import add_minio_option, find_minio, running

from gradsharding import sdk
from gradsharding.client import Federation, Store, upload

if TYPE_CHECKING:
    from harness.layouts import Layout
    from suites.paper.store import LinkingStore

ROUNDS = 4
"""The first opens the series and the last ends it, so only those between them count."""


def series_document(endpoint: str, names: list[str]) -> dict[str, Any]:
    """Return a series with the default functions, which keeps two rounds of updates like ``init``."""
    updates = {"prefix": "{round}/updates/", "minCount": len(names), "deadlineSeconds": 3600}
    spec = {
        "rounds": ROUNDS,
        "members": [{"name": name} for name in names],
        "initialModel": {"key": "0/model.safetensors"},
        "pointer": {"bucket": BUCKET, "key": "series.json"},
        "retention": {"updates": 2},
        "template": {
            "store": {"endpoint": endpoint},
            "updates": {"bucket": BUCKET, **updates},
            "output": {"bucket": BUCKET, "key": "{round}/model.safetensors"},
            "function": ON_LAMBDA,
        },
    }
    kind = {"apiVersion": "gradsharding.dev/v1alpha1", "kind": "AggregationSeries"}
    return {**kind, "metadata": {"name": "benchmark"}, "spec": spec}


def take_part(invitation: Path, updates: list[Path]) -> None:
    """Download each model and upload a prepared update, as a site that needs no time to train."""
    with Federation(urls=invitation, state_dir=invitation.with_suffix(".state")) as federation:
        for update in updates:
            federation.wait(timeout_seconds=600)
            federation.download(invitation.with_suffix(".safetensors"))
            federation.upload(update, num_examples=1)


def count(store: LinkingStore, layout: Layout, sites: int, folder: Path) -> dict[str, float]:
    """Return the mean requests of one round by price class: the runner's, functions' and sites'."""
    server = store.server
    os.environ.update(AWS_ACCESS_KEY_ID=server.access_key, AWS_SECRET_ACCESS_KEY=server.secret_key)
    os.environ["AWS_CA_BUNDLE"] = str(store.ca_file)
    initial, *updates = (folder / f"{number}.safetensors" for number in range(ROUNDS + 1))
    for number, file in enumerate((initial, *updates)):
        value = 1 + number / 100
        tensors = {name: np.full(shape, value, np.float32) for name, shape in layout.tensors}
        safetensors.numpy.save_file(tensors, file, {"num_examples": "1"})
    access = Store(server.endpoint, BUCKET, server.access_key, server.secret_key)
    upload(initial, access, "0/model.safetensors")
    names = [f"site-{number}" for number in range(sites)]
    series = series_document(server.endpoint, names)
    for name in names:
        # This MinIO signs as its root user, and serves nobody else.
        sdk.invite(series, name, output=folder / f"{name}.json", insecure=True)
    marks = []
    with ThreadPoolExecutor(sites) as pool:
        joined = [pool.submit(take_part, folder / f"{name}.json", updates) for name in names]
        sdk.run_series(series, on_round=lambda _: marks.append(store.traffic_so_far()))
        for site in joined:
            site.result()
    traffic = marks[-2].since(marks[0])
    return {"gets": traffic.gets / (ROUNDS - 2), "puts": traffic.puts / (ROUNDS - 2)}


def main() -> None:
    """Count the requests, and save them."""
    parser = parser_for(__doc__)
    add_minio_option(parser)
    add_output_option(parser)
    options = parser.parse_args()
    program = find_minio(options.minio)
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-requests-") as folder,
        running(program, Path(folder)) as store,
    ):
        results = count(store, MODELS["resnet18"].layout, CLIENTS, Path(folder))
    print(results)
    run = record(results)
    # The path of MinIO is private to this machine.
    run["surroundings"]["command"] = "python -m benchmarks invited_series"
    save("invited_series", run, options.output, is_default=True)
