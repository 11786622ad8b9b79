"""Run functions for the systems under test.

Systems depend only on the ``Backend`` protocol. ``LocalBackend`` implements it on this machine, and
``aws/backend.py`` on AWS Lambda.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import sys
import threading
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from harness.functions import MIB, FunctionError, Functions, Size
from harness.measured_store import EndpointPool, running

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.api.platforms import LAMBDA, LOCAL
from gradsharding_reducer.task import ReduceResult

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from harness.functions import ProcessResult
    from harness.measured_store import MeasuredStore

    from gradsharding.api.platforms import Declaration
    from gradsharding_reducer.task import ReduceTask

ROOT = Path(__file__).parents[2]
BASELINES = ROOT / "benchmarks" / "baselines"
BUCKET = "bench"
REDUCER = (sys.executable, str(BASELINES / "reducer.py"))
OUT_OF_MEMORY_EXIT = 12
"""The reducer's exit status when its cap is too small."""


class CallCost(NamedTuple):
    """One invocation: its level in the round (from 0), its duration including process startup, and its
    peak resident memory (0 if it was killed)."""

    level: int
    seconds: float
    peak_bytes: int
    process_seconds: float = 0.0
    """The part of ``seconds`` that a baseline's process spent starting and exiting."""
    shard: int | None = None
    """The shard that GradsSharding invoked. A slow one can be invoked twice."""


class RoundResult(NamedTuple):
    """One round. ``outputs`` are the keys that hold the mean, in order. ``oom`` is true if a function ran
    out of memory, which ends the round."""

    oom: bool
    calls: tuple[CallCost, ...]
    outputs: tuple[str, ...]
    uncounted_seconds: float = 0.0
    """Time to exclude from the round: a server's startup and shutdown, or queueing between groups."""


class ReducerCall(NamedTuple):
    """One invocation of the reducer. ``result`` is None if it ran out of memory."""

    oom: bool
    cost: CallCost
    result: ReduceResult | None


class Backend(Protocol):
    """A bucket, and functions that can read and write it."""

    numbers: Iterator[int]
    """Unique numbers for output keys."""

    @property
    def platform(self) -> Declaration:
        """Return the platform for which rounds are planned."""

    def bucket(self, endpoint: str | None = None) -> S3Bucket:
        """Connect to the bucket through ``endpoint``, by default the store's own."""

    def program(
        self, name: str, job: Mapping[str, Any], memory_mib: int, level: int = 0
    ) -> tuple[bool, CallCost]:
        """Invoke a program in ``baselines/``. Returns whether it ran out of memory, and its cost."""

    def reduce(
        self, task_at: Callable[[str | None], ReduceTask], memory_mib: int, level: int = 0
    ) -> ReducerCall:
        """Invoke the reducer. ``task_at`` builds the task for a given endpoint."""


@dataclass(frozen=True)
class LocalBackend:
    """A bucket and functions on this machine, with or without Lambda's limits."""

    store: MeasuredStore
    bucket_name: str
    pool: EndpointPool
    functions: Functions
    lambda_limits: bool
    pythons: Mapping[str, str] = field(default_factory=dict)
    """The interpreters of Flower and NVFlare."""
    numbers: Iterator[int] = field(default_factory=itertools.count)
    """Unique numbers for output keys."""

    @property
    def platform(self) -> Declaration:
        """Return the platform whose limits apply."""
        return LAMBDA if self.lambda_limits else LOCAL

    def bucket(self, endpoint: str | None = None) -> S3Bucket:
        """Connect to the bucket through ``endpoint``, by default without a rate limit."""
        server = self.store.server
        keys = static(server.access_key, server.secret_key)
        endpoint = endpoint or server.endpoint
        return S3Bucket.connect(endpoint, self.bucket_name, server.region, keys, self.ca(endpoint))

    def coordinators_bucket(self) -> S3Bucket:
        """Connect to the bucket as GradsSharding's coordinator, with any limits of the store."""
        return self.bucket(self.pool.coordinator)

    def ca(self, endpoint: str) -> str | None:
        """Return the CA certificate for an HTTPS endpoint."""
        return self.store.ca_file.read_text() if endpoint.startswith("https:") else None

    def size(self, memory_mib: int) -> Size:
        """Return the resources of a function with this much memory."""
        if self.lambda_limits:
            return Size.of_lambda(memory_mib)
        return Size(memory_mib)

    def program(
        self,
        name: str,
        job: Mapping[str, Any],
        memory_mib: int,
        level: int = 0,
        python: str = sys.executable,
    ) -> tuple[bool, CallCost]:
        """Invoke a program in ``baselines/``. Returns whether it ran out of memory, and its cost."""
        with self.pool.acquire() as endpoint:
            payload = {**job, **self.store.access(self.bucket_name, endpoint)}
            command = [python, str(BASELINES / name)]
            ended = self.functions.run(command, json.dumps(payload).encode(), self.size(memory_mib))
        if ended.oom:
            return True, CallCost(level, ended.seconds, 0)
        details = json.loads(checked_stdout(ended, name))
        process = ended.seconds - details["worked"]
        return False, CallCost(level, ended.seconds, details["peak_bytes"], process)

    def reduce(
        self, task_at: Callable[[str | None], ReduceTask], memory_mib: int, level: int = 0
    ) -> ReducerCall:
        """Invoke the reducer. ``task_at`` builds the task for a given endpoint."""
        with self.pool.acquire() as endpoint:
            environment = {"GRADSHARDING_ALLOWED_ORIGINS": endpoint}
            if endpoint.startswith("https:"):
                environment["GRADSHARDING_CA_FILE"] = str(self.store.ca_file)
            ended = self.functions.run(
                REDUCER, task_at(endpoint).to_json(), self.size(memory_mib), environment
            )
        if ended.oom or ended.status == OUT_OF_MEMORY_EXIT:
            return ReducerCall(True, CallCost(level, ended.seconds, 0), None)
        result = ReduceResult.from_json(checked_stdout(ended, "The reducer"))
        return ReducerCall(False, CallCost(level, ended.seconds, result.peak_rss_bytes), result)


@contextlib.contextmanager
def local_backend(directory: Path) -> Iterator[LocalBackend]:
    """Start a store in ``directory`` and yield a backend with an empty bucket and no Lambda limits."""
    directory.mkdir(exist_ok=True)
    with Functions() as functions, running(directory) as store:
        store.server.create_bucket(BUCKET)
        pool = EndpointPool([store.server.endpoint], shared=True)
        yield LocalBackend(store, BUCKET, pool, functions, False, interpreters())


def interpreters() -> dict[str, str]:
    """Return the interpreters of the Flower and NVFlare environments that are installed."""
    paths = {name: ROOT / f".venv-{name}" / "bin" / "python" for name in ("flower", "nvflare")}
    return {name: str(path) for name, path in paths.items() if path.exists()}


def checked_stdout(ended: ProcessResult, name: str) -> bytes:
    """Return a function's output. Raises FunctionError if it failed."""
    if ended.status:
        raise FunctionError(f"{name} exited with status {ended.status}: {ended.stderr[-2000:]}")
    return ended.stdout


def run_concurrently(
    calls: Sequence[Callable[[], tuple[bool, CallCost]]],
) -> tuple[bool, list[CallCost]]:
    """Run the calls of one level concurrently.

    The threads are daemons, so an interrupted run does not wait minutes for its functions.
    """

    def run(call: Callable[[], tuple[bool, CallCost]], future: Future[Any]) -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # noqa: BLE001 - re-raised by the waiting thread
            future.set_exception(error)

    futures: list[Future[tuple[bool, CallCost]]] = [Future() for _ in calls]
    for call, future in zip(calls, futures, strict=True):
        threading.Thread(target=run, args=(call, future), daemon=True).start()
    wait(futures)
    done = [future.result() for future in futures]
    return any(oom for oom, _ in done), [cost for _, cost in done]


def critical_path(calls: Sequence[CallCost]) -> float:
    """Return the seconds of the slowest function of each level, summed over the levels."""
    levels = {call.level for call in calls}
    return sum(max(call.seconds for call in calls if call.level == level) for level in levels)


def total_peak_bytes(calls: Sequence[CallCost]) -> int:
    """Return the largest sum of memory peaks within one level."""
    levels = {call.level for call in calls}
    return max((sum(c.peak_bytes for c in calls if c.level == at) for at in levels), default=0)


def gb_seconds(calls: Sequence[CallCost], memory_mib: int) -> float:
    """Return the GB-seconds that Lambda would bill, where a GB is 1,024 MiB."""
    return sum(call.seconds for call in calls) * memory_mib * MIB / 2**30
