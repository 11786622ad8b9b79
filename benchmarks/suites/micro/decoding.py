"""Compare the reducer's CPU time for the same round with F32, int8 and int4 deltas.

    python -m benchmarks decoding    # a few minutes and 6 GB of disk

The target is that the int8 round takes at most half the CPU time of the F32 round, for 20 updates.

Each round adds the weighted mean of the deltas to an F32 base, in one warm local reducer. The rows with a patch are
later rounds of a compressed series, which also read and write the residual. The rounds alternate, and the median of the
paired ratios is reported.
"""

from __future__ import annotations

import asyncio
import signal
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from harness import layouts
from harness.arguments import parser_for, positive, writable_directory
from harness.backend import local_backend
from harness.machine import require_kernels
from harness.specs import round_document
from harness.updates import Workload, put, safetensors_header
from suites.micro.recording import add_output_option, record, save

from gradsharding.api.spec import parse_round
from gradsharding.model_files.compressing import DeltaRules, encode_delta
from gradsharding.platforms.local.platform import LocalPlatform
from gradsharding.platforms.local.pool import ReducerPool
from gradsharding.sdk.rounds import run_on_platform
from gradsharding_reducer.task import DELTAS, QUANTIZATIONS

if TYPE_CHECKING:
    from harness.backend import LocalBackend

    from gradsharding_reducer.task import ReduceResult, ReduceTask

MEMORY_MIB = 256
BASE = "base.safetensors"


class Variant(NamedTuple):
    """The encoding of a round's deltas, and its ``output.patch``."""

    encoding: str
    patch: str | None = None


VARIANTS = {
    "F32": Variant("F32"),
    "int8": Variant("int8"),
    "int4": Variant("int4"),
    "int8 with patch": Variant("int8", "Int8"),
    "int4 with patch": Variant("int4", "Int4"),
}


class TimedPlatform(LocalPlatform):
    """The local platform, which keeps the total CPU time of each reducer that it has invoked."""

    def __init__(self, pool: ReducerPool, cpu_seconds: dict[int, float]) -> None:
        super().__init__(pool=pool)
        self._cpu_seconds = cpu_seconds

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:
        result = await super().invoke(task, attempt)
        pid = int(result.runtime.request_id.removeprefix("pid "))
        # Linux's clock_getcpuclockid, which Python does not bind.
        self._cpu_seconds[pid] = time.clock_gettime(~pid << 3 | 2)
        return result


def deltas(work: Workload, encoding: str) -> Workload:
    """Return the workload whose updates are stored in this encoding."""
    return Workload(work.layout, work.clients, encoding)


def upload(backend: LocalBackend, work: Workload, directory: Path) -> None:
    """Upload the base, and each client's delta in every encoding. Files go to ``directory``."""
    bucket, plain = backend.bucket(), directory / "plain.safetensors"
    put(bucket, BASE, safetensors_header(work.layout, 1), work.parts(0))
    deltas(work, "F32").upload_updates(bucket)
    for client, weight in enumerate(work.weights):
        values = work.model(client % work.distinct)
        plain.write_bytes(safetensors_header(work.layout, weight) + values.tobytes())
        for encoding in QUANTIZATIONS:
            delta = encode_delta(plain, plain, DeltaRules(encoding, holds_deltas=True))
            key = deltas(work, encoding).update_keys()[client]
            put(bucket, key, b"", [np.frombuffer(b"".join(delta.chunks), np.uint8)])


class Rounds:
    """Runs rounds through one endpoint of the store, on the reducers of one pool."""

    def __init__(
        self, backend: LocalBackend, endpoint: str, work: Workload, pool: ReducerPool
    ) -> None:
        """Run the first round with each kind of patch, which also starts the reducer."""
        self._backend, self._endpoint, self._work, self._pool = backend, endpoint, work, pool
        self._cpu_seconds: dict[int, float] = {}
        self._first = {one: self._run(one, None) for one in VARIANTS.values() if one.patch}

    def cpu_seconds(self, variant: Variant) -> float:
        """Run a round, and return the CPU time of its reducer."""
        before = sum(self._cpu_seconds.values())
        key = self._run(variant, self._first.get(variant))
        self._backend.bucket().delete([key, f"{key}.patch", f"{key}.state/residual.safetensors"])
        return sum(self._cpu_seconds.values()) - before

    def _run(self, variant: Variant, previous: str | None) -> str:
        """Run a round that follows the output ``previous``, if any, and return its output's key."""
        backend, endpoint = self._backend, self._endpoint
        key = f"out/{next(backend.numbers)}.safetensors"
        patch = {"patch": variant.patch, "statePrefix": f"{key}.state/"} if variant.patch else {}
        state = {"state": {"prefix": f"{previous}.state/"}} if previous else {}
        document = round_document(
            deltas(self._work, variant.encoding),
            store={"endpoint": endpoint, "region": backend.store.server.region},
            bucket=backend.bucket_name,
            output={"key": key, **patch},
            memory_mib=MEMORY_MIB,
            shards=1,
            aggregation={"base": {"key": previous or BASE}, **state},
        )
        document["spec"]["updates"]["content"] = DELTAS
        bucket, platform = backend.bucket(endpoint), TimedPlatform(self._pool, self._cpu_seconds)
        finished = asyncio.run(
            run_on_platform(
                parse_round(document), bucket, bucket, platform, False, lambda *_: None,
                backend.ca(endpoint),
            )
        )  # fmt: skip
        if not finished.succeeded:
            raise SystemExit(f"The round failed with {finished.reason}: {finished.message}")
        return key


def compare(backend: LocalBackend, endpoint: str, work: Workload, repeats: int) -> dict[str, Any]:
    """Return each variant's median CPU seconds, and the median of its ratios to the F32 round."""
    runs = []
    with ReducerPool() as pool:
        rounds = Rounds(backend, endpoint, work, pool)
        for repeat in range(repeats):
            names = list(VARIANTS)[:: -1 if repeat % 2 else 1]
            runs.append({name: rounds.cpu_seconds(VARIANTS[name]) for name in names})
    return {
        name: {
            "seconds": median(run[name] for run in runs),
            "ratio": median(run[name] / run["F32"] for run in runs),
        }
        for name in VARIANTS
    }


def main() -> int:
    """Print a line per protocol and variant, and save the run."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--clients", type=positive, default=20, help="number of updates (default: 20)")
    add("--mib", type=positive, default=128, help="size of the F32 model in MiB (default: 128)")
    add("--repeats", type=positive, default=3, metavar="K", help="repetitions (default: 3)")
    add("--folder", type=writable_directory, metavar="DIR", help="data directory of the store")
    add_output_option(parser)
    options = parser.parse_args()
    require_kernels()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Remove the store on termination.
    work, results = Workload(layouts.uniform(options.mib), options.clients), {}
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as name,
        local_backend(directory := Path(name).resolve()) as backend,
    ):
        upload(backend, work, directory)
        store = backend.store
        endpoints = {
            "HTTPS": f"https://127.0.0.1:{store.https_port}",
            "HTTP": store.server.endpoint,
        }
        for protocol, endpoint in endpoints.items():
            results[protocol] = compare(backend, endpoint, work, options.repeats)
            for variant, row in results[protocol].items():
                print(
                    f"{protocol}, {variant}: {row['seconds']:.2f} CPU s, {row['ratio']:.2f} of F32",
                    flush=True,
                )
    settings = {name: getattr(options, name) for name in ("clients", "mib", "repeats")}
    is_default = all(value == parser.get_default(name) for name, value in settings.items())
    save("decoding", record(results, **settings), options.output, is_default)
    return 0
