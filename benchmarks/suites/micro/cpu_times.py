"""Measure the CPU time per byte and per quantized value, from which ``plan`` estimates a round.

One function runs whole rounds under Lambda's limits, with few sites and with many. The difference
is the cost of an update, and the rest is the cost of the outputs. Neither the model nor the numbers
of sites occur in the paper's table, so that table can test the estimates.
"""

from __future__ import annotations

import resource
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

from analysis.table_cells import RepeatedUpdates
from baselines.ours import GradsSharding
from harness.arguments import parser_for, positive
from harness.backend import BUCKET, LocalBackend
from harness.deltas import BASE_KEY, PREVIOUS, RESIDUAL_NAME, Deltas
from harness.functions import Functions
from harness.layouts import Layout
from harness.machine import require_kernels
from harness.measured_store import limited
from harness.native import Native
from suites.micro.recording import add_output_option, record, save
from suites.paper.store import running

from gradsharding_reducer.encoding import QUANTIZATIONS, stored_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from harness.updates import Workload
    from suites.paper.store import LinkingStore

MODEL = Layout("calibration", (("weight", (32 << 20,)),))
EMPTY_MODEL = Layout("startup", (("weight", (1,)),))
FEW_SITES = 2
MANY_SITES = {"F32": 12, "int8": 32, "int4": 48, "int1": 48}
"""A smaller update takes less time, so it takes more of them to stand out from the noise."""

MEMORY_MIB = 512
PLAIN = "F32"
REPEATS = 3


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure every encoding, and publish the coefficients."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--minio", default="minio", metavar="PATH", help="the MinIO server (default: on PATH)")
    add("--repeats", type=positive, default=REPEATS, metavar="K", help="rounds of each kind")
    add_output_option(parser)
    options = parser.parse_args(arguments)
    program = shutil.which(options.minio)
    if program is None:
        raise SystemExit(f"Cannot run {options.minio}. Pass the MinIO server with --minio PATH.")
    require_kernels()
    with (
        Native() as native,
        Functions() as functions,
        tempfile.TemporaryDirectory(prefix="gradsharding-cpu-") as folder,
        running(program, Path(folder)) as store,
        limited(store, native, 1) as pool,
    ):
        if functions.quota_folder is None:
            raise SystemExit("This benchmark needs permission to create CPU cgroups (cgroup v1).")
        backend = LocalBackend(store, BUCKET, pool, functions, lambda_limits=True)
        seconds = measure(store, backend, options.repeats)
    results = {"cpu_seconds": seconds, "coefficients": coefficients(seconds)}
    run = record(
        results,
        mebibytes=MODEL.mebibytes,
        few_sites=FEW_SITES,
        many_sites=MANY_SITES,
        memory_mib=MEMORY_MIB,
        repeats=options.repeats,
    )
    save("cpu_times", run, options.output, is_default=options.repeats == REPEATS)
    return 0


def measure(store: LinkingStore, backend: LocalBackend, repeats: int) -> dict[str, list[float]]:
    """Return the reducer's CPU seconds in each round, for ``startup`` and each ``ENCODING-SITES``."""
    cases = [(RepeatedUpdates(EMPTY_MODEL, FEW_SITES, "startup"), PLAIN)]
    for encoding in (PLAIN, *QUANTIZATIONS):
        for sites in (FEW_SITES, MANY_SITES[encoding]):
            cases.append((RepeatedUpdates(MODEL, sites, f"{encoding}-{sites}"), encoding))
    for work, encoding in cases:
        _upload(store, backend, work, encoding)
    seconds: dict[str, list[float]] = {work.prefix: [] for work, _ in cases}
    # The cases take turns, so that a slow minute of the machine does not distort one difference.
    for _ in range(repeats):
        for work, encoding in cases:
            used = _reducer_seconds(backend, work, encoding)
            store.remove("out")
            seconds[work.prefix].append(round(used, 3))
            print(f"{work.prefix}: {used:.2f} CPU seconds", flush=True)
    return seconds


def coefficients(seconds: Mapping[str, Sequence[float]]) -> dict[str, Any]:
    """Solve for the fields of the planner's ``CpuTimes``."""
    per_update, fixed = _line(seconds, PLAIN)
    read = per_update / MODEL.size
    write = fixed / MODEL.size
    decode = {}
    quantize = {}
    for encoding, quantization in QUANTIZATIONS.items():
        per_update, fixed = _line(seconds, encoding)
        encoded_bytes = stored_bytes(encoding, MODEL.elements)
        # The model is read and written, and so is a residual.
        whole_bytes = MODEL.size * (2 if quantization.keeps_residual else 1)
        transfers = whole_bytes * (read + write) + encoded_bytes * write
        decode[encoding] = max(0.0, per_update - encoded_bytes * read) / MODEL.elements
        quantize[encoding] = max(0.0, fixed - transfers) / MODEL.elements
    return {"read": read, "write": write, "decode": decode, "quantize": quantize}


def _line(seconds: Mapping[str, Sequence[float]], encoding: str) -> tuple[float, float]:
    """Return the CPU seconds per update, and those that do not depend on the number of updates."""
    few = median(seconds[f"{encoding}-{FEW_SITES}"])
    many = median(seconds[f"{encoding}-{MANY_SITES[encoding]}"])
    per_update = (many - few) / (MANY_SITES[encoding] - FEW_SITES)
    return per_update, few - FEW_SITES * per_update - median(seconds["startup"])


def _upload(store: LinkingStore, backend: LocalBackend, work: Workload, encoding: str) -> None:
    bucket = backend.bucket()
    if encoding == PLAIN:
        replace(work, clients=work.distinct).upload_updates(bucket)
    else:
        deltas = Deltas(work, encoding)
        deltas.upload_updates(bucket)
        if bucket.stat(BASE_KEY) is None:
            deltas.upload_base(bucket)
            store.link(BASE_KEY, PREVIOUS + RESIDUAL_NAME)
    keys = work.update_keys()
    for client in range(work.distinct, work.clients):
        store.link(keys[client % work.distinct], keys[client])


def _reducer_seconds(backend: LocalBackend, work: Workload, encoding: str) -> float:
    """Run a round. The store and the proxy do not count, because they have not exited yet."""
    system = GradsSharding(1, encoding=None if encoding == PLAIN else encoding)
    before = _exited_children_seconds()
    if system.run(backend, work, MEMORY_MIB).oom:
        raise SystemExit(f"The round {work.prefix} ran out of memory in {MEMORY_MIB} MiB.")
    return _exited_children_seconds() - before


def _exited_children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
