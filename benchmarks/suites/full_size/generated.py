"""Aggregate two updates of a 70B language model in Knative pods of 128 MiB, and check every element.

    python -m benchmarks generated_round --address IP --operator-image NAME:TAG --reducer-image NAME:TAG

The updates have the tensor names, shapes and files of Llama 3.1 70B in BF16. This process is the
round's store: it generates the updates, and compares the output with NumPy's instead of keeping it.
So the run needs no disk, and says nothing about the speed of a real store. For that, see full_size.
The round is timed from its creation, before any reducer runs, until its status reports success.

With --resnet-sites N, the round has N updates of ResNet-18 in F32 instead. The store then needs
0.8 MB of memory for each.

Needs kubectl, Helm and an otherwise idle cluster with Knative. The store accepts any credentials,
so give it an address that only the cluster reaches. The default cluster is the one from `make kind`,
not the current context. The run creates and removes one namespace and Helm release. If the cluster
has no CRDs, the release installs them, and they stay.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from harness.arguments import parser_for, positive
from harness.generating.server import serving
from harness.generating.store import GeneratingStore
from harness.generating.workload import SHORT_PERIOD, Workload
from harness.layouts import ELEMENT_BYTES, resnet18
from harness.real_models import LLAMA_70B_LAYERS, Checkpoint, llama_70b
from suites.cluster import add_release_options, new_release, running
from suites.full_size.measuring import FUNCTION, measure_round
from suites.many_series.phases import say
from suites.many_series.workload import REGION, SECRET_NAME
from suites.micro.recording import add_output_option, record, save

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket

if TYPE_CHECKING:
    from suites.many_series.release import Release

    from gradsharding._shared.store.bucket import Bucket

_SITES = 2
_BUCKET = "generated"
_KEYS = ("generated", "generated")
_TIMEOUT_SECONDS = 6 * 3600
_PROGRESS_SECONDS = 60


class _Progress:
    """Report how much the store has compared, and end the run at the first wrong part."""

    def __init__(self, store: GeneratingStore, model_bytes: int) -> None:
        self._store = store
        self._model_bytes = model_bytes
        self._reported = time.monotonic()

    def __call__(self) -> None:
        if self._store.faults:
            raise SystemExit(f"The output is wrong: {self._store.faults[0]}.")
        if time.monotonic() > self._reported + _PROGRESS_SECONDS:
            self._reported = time.monotonic()
            compared = self._store.compared_bytes
            say(f"compared {compared / 1e6:,.0f} of {self._model_bytes / 1e6:,.0f} MB")


def checked_elements(workload: Workload, store: GeneratingStore, bucket: Bucket) -> int:
    """Return the number of elements that match NumPy's. Exits unless that is all of them."""
    if problems := store.problems():
        raise SystemExit(f"The output is wrong: {problems[0]}.")
    checkpoint = workload.checkpoint
    index = json.loads(bucket.get(workload.output_key) or "{}")
    if index.get("weight_map") != checkpoint.weight_map:
        raise SystemExit(f"{workload.output_key} does not list the updates' tensors and files.")
    return sum(store.proven_bytes.values()) // ELEMENT_BYTES[checkpoint.layout.dtype]


def measure(
    release: Release, workload: Workload, store: GeneratingStore, endpoint: str
) -> dict[str, Any]:
    """Time the round, whose output the store checks meanwhile."""
    load = os.getloadavg()[0]
    layout = workload.checkpoint.layout
    bucket = S3Bucket.connect(endpoint, _BUCKET, REGION, static(*_KEYS))
    section = {"endpoint": endpoint, "region": REGION, "credentialsSecretName": SECRET_NAME}
    resource = workload.resource(section, _BUCKET, **FUNCTION)
    progress = _Progress(store, layout.size)

    cpu_before = time.process_time()
    figures = measure_round(release, resource, bucket, _TIMEOUT_SECONDS, progress)
    store_cpu_seconds = time.process_time() - cpu_before
    return {
        "checked_elements": checked_elements(workload, store, bucket),
        "compared_bytes": store.compared_bytes,
        "period_elements": workload.period,
        "model_bytes": layout.size,
        "tensors": len(layout.tensors),
        "files": len(workload.checkpoint.files),
        **figures,
        "store_cpu_seconds": round(store_cpu_seconds, 1),
        "load": round(load, 1),
    }


def main() -> None:
    """Start the store, install the operator, measure, save the result and clean up."""
    parser = parser_for(__doc__)
    parser.add_argument(
        "--address",
        required=True,
        metavar="IP",
        help="an IPv4 address of this machine that pods reach, on which the store listens",
    )
    add_release_options(parser)
    models = parser.add_mutually_exclusive_group()
    models.add_argument(
        "--layers",
        type=positive,
        default=LLAMA_70B_LAYERS,
        metavar="N",
        help="the model's size: 4.2 GB plus this many layers of 1.7 GB (default: %(default)s)",
    )
    models.add_argument(
        "--resnet-sites",
        type=positive,
        metavar="N",
        help="aggregate N updates of ResNet-18 instead; the published round has 1000",
    )
    add_output_option(parser)
    options = parser.parse_args()
    release = new_release("generated", parser, options)
    if options.resnet_sites:
        workload = Workload(Checkpoint(resnet18()), options.resnet_sites, period=SHORT_PERIOD)
        setting = {"resnet_sites": options.resnet_sites}
        flag = f"--resnet-sites {options.resnet_sites}"
    else:
        workload = Workload(llama_70b(options.layers), _SITES)
        setting = {"layers": options.layers}
        flag = f"--layers {options.layers}"
    store = GeneratingStore(workload.inputs, workload.outputs)
    with ExitStack() as stack:
        try:
            endpoint = stack.enter_context(serving(store, options.address))
        except OSError as error:
            parser.error(f"cannot listen on --address {options.address}: {error.strerror}")
        stack.enter_context(running(release, options, endpoint, _KEYS))
        run = record(measure(release, workload, store, endpoint), **setting)
        run["surroundings"] |= {
            # The other arguments name private hosts.
            "command": f"python -m benchmarks generated_round {flag}",
            "kernels": run["results"]["kernels"],  # The pods', since this process folds nothing.
            "kubernetes": release.kubernetes_version(),
        }
        save("generated_round", run, options.output, setting == {"layers": LLAMA_70B_LAYERS})
