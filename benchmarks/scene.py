"""Where systems are measured: store, bucket, the doors of the functions, and their size.

Systems know a ``Place`` only. ``Scene`` is this machine; ``lambda_scene.py`` is AWS.
"""

from __future__ import annotations

import itertools
import json
import sys
import threading
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from functions import MIB, FunctionBroke, Size

from gradsharding.api.platforms import LAMBDA, LOCAL
from gradsharding.store.credentials import static
from gradsharding.store.s3 import S3Bucket
from gradsharding_reducer.task import ReduceResult

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from functions import Ended, Functions
    from measured_store import Doors, MeasuredStore

    from gradsharding.api.platforms import Declaration
    from gradsharding_reducer.task import ReduceTask

BASELINES = Path(__file__).parent / "baselines"
REDUCER = (sys.executable, str(BASELINES / "reducer.py"))
OUT_OF_MEMORY_EXIT = 12
"""With which our reducer ends when its cap is too small."""


class CallCost(NamedTuple):
    """One call: its level in the round, from 0, its wall seconds with the start of the process, and
    its peak of resident memory, 0 when it did not live to tell."""

    level: int
    seconds: float
    peak_bytes: int
    process_seconds: float = 0.0
    """Of them, those in which a baseline's process started and ended."""


class Ran(NamedTuple):
    """One round. ``outputs`` are the keys that hold the mean, one after another. ``oom`` is whether
    a function was killed for its memory, which ends the round."""

    oom: bool
    calls: tuple[CallCost, ...]
    outputs: tuple[str, ...]
    uncounted_seconds: float = 0.0
    """Those that are none of the round's: in which a server started and ended that else would stand all the
    time, or by which calls took longer because they had to take turns."""


class Reduced(NamedTuple):
    """One call of our reducer. ``result`` is None when it ran out of memory."""

    oom: bool
    cost: CallCost
    result: ReduceResult | None


class Place(Protocol):
    """Somewhere with a bucket, and with functions that read and write it."""

    numbers: Iterator[int]
    """For names of outputs, all different."""

    @property
    def platform(self) -> Declaration:
        """For which rounds are planned here."""

    def bucket(self, endpoint: str | None = None) -> S3Bucket:
        """The bucket at a door; None: as who coordinates a round sees it."""

    def program(
        self, name: str, job: Mapping[str, Any], memory_mib: int, level: int = 0
    ) -> tuple[bool, CallCost]:
        """Call a program of ``baselines/``: whether it ran out of memory, and what it took."""

    def reduce(
        self, task_at: Callable[[str | None], ReduceTask], memory_mib: int, level: int = 0
    ) -> Reduced:
        """Call our reducer. ``task_at`` makes the task for a door."""


@dataclass(frozen=True)
class Scene:
    """A bucket of a store, with or without Lambda's limits."""

    store: MeasuredStore
    bucket_name: str
    doors: Doors
    functions: Functions
    lambda_limits: bool
    pythons: Mapping[str, str] = field(default_factory=dict)
    """The interpreters of Flower and NVFlare."""
    numbers: Iterator[int] = field(default_factory=itertools.count)
    """For names of outputs, all different."""

    @property
    def platform(self) -> Declaration:
        """Whose limits are held here."""
        return LAMBDA if self.lambda_limits else LOCAL

    def bucket(self, endpoint: str | None = None) -> S3Bucket:
        """The bucket at a door; None: where nothing is limited."""
        server = self.store.server
        keys = static(server.access_key, server.secret_key)
        endpoint = endpoint or server.endpoint
        return S3Bucket.connect(endpoint, self.bucket_name, server.region, keys, self.ca(endpoint))

    def ca(self, endpoint: str) -> str | None:
        """The certificates to trust at a door."""
        return self.store.ca_file.read_text() if endpoint.startswith("https:") else None

    def size(self, memory_mib: int) -> Size:
        """Of a function with so much memory."""
        return Size.of_lambda(memory_mib) if self.lambda_limits else Size(memory_mib)

    def program(
        self,
        name: str,
        job: Mapping[str, Any],
        memory_mib: int,
        level: int = 0,
        python: str = sys.executable,
    ) -> tuple[bool, CallCost]:
        """Call a program of ``baselines/``: whether it ran out of memory, and what it took."""
        with self.doors.one() as endpoint:
            whole = {**job, **self.store.access(self.bucket_name, endpoint)}
            command = [python, str(BASELINES / name)]
            ended = self.functions.run(command, json.dumps(whole).encode(), self.size(memory_mib))
        if ended.oom:
            return True, CallCost(level, ended.seconds, 0)
        told = json.loads(answered(ended, name))
        process = ended.seconds - told["worked"]
        return False, CallCost(level, ended.seconds, told["peak_bytes"], process)

    def reduce(
        self, task_at: Callable[[str | None], ReduceTask], memory_mib: int, level: int = 0
    ) -> Reduced:
        """Call our reducer. ``task_at`` makes the task for a door."""
        with self.doors.one() as endpoint:
            environment = {"GRADSHARDING_ALLOWED_ORIGINS": endpoint}
            if endpoint.startswith("https:"):
                environment["GRADSHARDING_CA_FILE"] = str(self.store.ca_file)
            ended = self.functions.run(
                REDUCER, task_at(endpoint).to_json(), self.size(memory_mib), environment
            )
        if ended.oom or ended.status == OUT_OF_MEMORY_EXIT:
            return Reduced(True, CallCost(level, ended.seconds, 0), None)
        result = ReduceResult.from_json(answered(ended, "our reducer"))
        return Reduced(False, CallCost(level, ended.seconds, result.peak_rss_bytes), result)


def answered(ended: Ended, name: str) -> bytes:
    """What a function printed. Raises FunctionBroke when it failed for another reason than memory."""
    if ended.status:
        raise FunctionBroke(f"{name} ended with status {ended.status}: {ended.stderr[-2000:]}")
    return ended.stdout


def at_once(calls: Sequence[Callable[[], tuple[bool, CallCost]]]) -> tuple[bool, list[CallCost]]:
    """Run the calls of a level, all at the same time.

    Their threads are daemons: an interrupted run does not wait for functions that may take
    minutes.
    """

    def run(call: Callable[[], tuple[bool, CallCost]], future: Future[Any]) -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # noqa: BLE001 - passed on to who waits
            future.set_exception(error)

    futures: list[Future[tuple[bool, CallCost]]] = [Future() for _ in calls]
    for call, future in zip(calls, futures, strict=True):
        threading.Thread(target=run, args=(call, future), daemon=True).start()
    wait(futures)
    done = [future.result() for future in futures]
    return any(oom for oom, _ in done), [cost for _, cost in done]


def most_at_once(calls: Sequence[CallCost]) -> int:
    """The most memory of all processes together: the sum of the peaks of a level, of the largest."""
    levels = {call.level for call in calls}
    return max((sum(c.peak_bytes for c in calls if c.level == at) for at in levels), default=0)


def gb_seconds(calls: Sequence[CallCost], memory_mib: int) -> float:
    """What Lambda would bill, in GB of 1024 MiB."""
    return sum(call.seconds for call in calls) * memory_mib * MIB / 2**30
