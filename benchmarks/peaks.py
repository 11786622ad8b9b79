"""How much memory the functions of each method take, under a cap that the kernel enforces, beside what
``gradsharding plan`` says.

    python benchmarks/peaks.py                                      # 20 updates of 2 GiB: 52 GB of disk
    python benchmarks/peaks.py --only FedMedian --clients 200 --mib 64

Whole rounds with four functions, from a base where the method needs one. Load does not matter: what
is held does not depend on how long it takes.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import measured_store
from arguments import positive, writable_folder
from median import model
from updates import Workload, put, safetensors_header

from gradsharding.api.spec import parse_round
from gradsharding.cli.noise import VARIABLE
from gradsharding.cli.round_on import run_round
from gradsharding.cli.ui.preview import preview
from gradsharding.platforms.local.platform import LocalPlatform
from gradsharding_reducer.methods import METHODS

if TYPE_CHECKING:
    from gradsharding.store.embedded import EmbeddedStore
    from gradsharding.store.s3 import S3Bucket

BUCKET, OUTPUTS, BASE, SHARDS = "bench", "outputs", "base.safetensors", 4
WITHIN = 0.1
"""Of what was measured may the prediction be off."""

CLIPPED, NOISY = "FedAvg, clipped", "FedAvg, clipped, with noise"
BYZANTINE = {"Krum": 4, "MultiKrum": 4, "Bulyan": 2}


class Peak(NamedTuple):
    """Bytes of the largest function of a round."""

    predicted: int
    measured: int

    @property
    def off(self) -> float:
        """By what part of the measured the prediction is too large."""
        return self.predicted / self.measured - 1


def contenders() -> list[str]:
    """All methods, and the two that add to a mean. The last one needs updates of its own."""
    floats = [name for name, method in METHODS.items() if method.dtypes is None]
    return [*floats, CLIPPED, NOISY, *(METHODS.keys() - set(floats))]


def aggregation(name: str, clients: int) -> dict[str, Any]:
    """Of the resource, for so many updates."""
    method = METHODS[name.partition(",")[0]]
    found: dict[str, Any] = {"method": method.name}
    if name in BYZANTINE:
        found["byzantine"] = min(BYZANTINE[name], (clients - 3) // 4)
    if name == "MultiKrum":
        found["keep"] = clients // 2
    if name == NOISY or not method.takes_weights:
        found["weighting"] = "Uniform"
    if name in (CLIPPED, NOISY):
        found["clipping"] = {"maxNorm": 1.0}
    if name == NOISY:
        found["noise"] = {"multiplier": 1.0}
    if method.needs_base or "clipping" in found:
        found["base"] = {"key": BASE}
    if method.needs_everyone:
        found["invalidUpdatePolicy"] = "Fail"
    return found


def peak(server: EmbeddedStore, updates: S3Bucket, work: Workload, name: str, cap: int) -> Peak:
    """One round under a cap of so many MiB. Its outputs have a bucket of their own, which gives their
    disk space back when it is removed."""
    method = METHODS[name.partition(",")[0]]
    output = {"bucket": OUTPUTS, "key": "model.safetensors"}
    if method.vectors:
        output["statePrefix"] = "state/"
    spec = parse_round(
        {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationRound",
            "metadata": {"name": "peaks"},
            "spec": {
                "store": {"endpoint": server.endpoint, "region": server.region},
                "updates": {
                    "bucket": BUCKET,
                    "prefix": work.updates_prefix,
                    "minCount": work.clients,
                    "maxCount": work.clients,
                },
                "aggregation": aggregation(name, work.clients),
                "output": output,
                "function": {
                    "memoryMiB": cap,
                    "timeoutSeconds": 900,
                    "maxConcurrency": 2,
                    "shards": SHARDS,
                    "backoffLimit": 0,
                },
            },
        }
    )
    outputs = server.create_bucket(OUTPUTS)
    if spec.aggregation.base is not None:
        put(outputs, BASE, safetensors_header(work.layout, 1), work.parts(0))
    predicted = preview(spec, updates, outputs)["function"]["predicted_peak_bytes"]
    finished = asyncio.run(
        run_round(spec, updates, outputs, LocalPlatform(), False, lambda _step, _calls: None)
    )
    if not finished.succeeded:
        raise SystemExit(f"{name}: {finished.reason}: {finished.message}")
    server.remove_bucket(OUTPUTS)
    return Peak(predicted, finished.document["max_reducer_rss_bytes"])


def upload(bucket: S3Bucket, work: Workload, dtype: str) -> None:
    """The updates of all clients. Their bits are floats, whatever they are called."""
    header = safetensors_header(work.layout, 1).replace(b'"F32"', f'"{dtype}"'.encode())
    for client, key in enumerate(work.update_keys()):
        put(bucket, key, header, work.parts(client % work.distinct))


def main() -> int:
    """Print a row for each method."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--clients", type=positive, default=20, help="default: 20")
    parser.add_argument("--mib", type=positive, default=2048, help="of the model; default: 2048")
    parser.add_argument("--cap", type=positive, default=256, help="MiB of a function; default: 256")
    parser.add_argument("--only", action="append", choices=contenders(), help="may be repeated")
    parser.add_argument(
        "--folder", type=writable_folder, metavar="DIR", help="where the store keeps its data"
    )
    options = parser.parse_args()
    work, there, missed = Workload(model(options.mib), options.clients), "", 0
    os.environ.setdefault(VARIABLE, "sixteen and more characters")
    print(f"{options.clients} updates of {options.mib} MiB, functions of {options.cap} MiB\n")
    print(
        "| method | predicted, MB | measured, MB | off by | target | |\n|---|---|---|---|---|---|"
    )
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder,
        measured_store.running(Path(folder)) as store,
    ):
        for name in options.only or contenders():
            dtype = "F32" if METHODS[name.partition(",")[0]].takes("F32") else "U32"
            if dtype != there:
                if there:
                    store.server.remove_bucket(BUCKET)
                bucket, there = store.server.create_bucket(BUCKET), dtype
                upload(bucket, work, dtype)
            found = peak(store.server, bucket, work, name, options.cap)
            passed = abs(found.off) <= WITHIN
            missed += not passed
            print(
                f"| {name} | {found.predicted / 1e6:.0f} | {found.measured / 1e6:.0f} | {found.off:+.0%} "
                f"| ≤ {WITHIN:.0%} | {'PASS' if passed else 'FAIL'} |",
                flush=True,
            )
    return min(missed, 1)


if __name__ == "__main__":
    sys.exit(main())
