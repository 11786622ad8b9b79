"""The measurements.

The harness may share its cores with the cluster, so it polls one pointer or one listing at a time,
and nothing while it measures waiting.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections import Counter, defaultdict
from functools import partial
from typing import TYPE_CHECKING, Any

from suites.many_series import figures
from suites.many_series.workload import MEMBERS

from gradsharding._shared.parallel import parallel_map

if TYPE_CHECKING:
    from collections.abc import Sequence

    from suites.many_series.release import Release
    from suites.many_series.store import Store

_TIMED_SERIES = "timed"
_THREADS = 4
_BATCH = 50
_SAMPLED_SERIES = 15
_LISTING_SECONDS = 5.0
_OPERATOR_POLL_SECONDS = 2.0


class PhaseFailed(Exception):
    """The operator did not get far enough for a measurement."""


def say(text: str) -> None:
    """Print a line of progress."""
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


class Phases:
    """Measures one release. Each phase returns its figures, and leaves its series for the next."""

    def __init__(self, release: Release, store: Store, timeout: float) -> None:
        self._release = release
        self._store = store
        self._timeout = timeout
        self._names: list[str] = []
        self._rounds: dict[str, int] = {}
        self._alone_seconds: float | None = None

    def grow_to(self, count: int) -> None:
        """Create the missing series, and wait until all have an open round."""
        while len(self._names) < count:
            first = len(self._names)
            batch = [f"series-{index:04}" for index in range(first, min(first + _BATCH, count))]
            parallel_map(self._create, batch, _THREADS, name="create")
            self._names += batch
            say(f"created {len(self._names)} of {count} series")
        self._wait_until_open(self._names, poll_seconds=0.5)

    def waiting(self, settle: float, window: float) -> dict[str, Any]:
        """Measure what the operator uses while no member delivers."""
        say(f"all rounds are open; measuring for {window} s in {settle} s")
        time.sleep(settle)
        restarts = self._release.restarts()
        first = self._release.usage()
        api_before = self._release.api_requests()
        api_started = time.monotonic()
        store_before = self._store.requests()
        store_started = time.monotonic()
        time.sleep(window)
        store_requests = self._store.requests() - store_before
        store_seconds = time.monotonic() - store_started
        api_requests = self._release.api_requests() - api_before
        api_seconds = time.monotonic() - api_started
        last = self._release.usage()
        if self._release.restarts() != restarts:
            raise PhaseFailed("the operator restarted during the measurement")
        return {
            "cores": (last.cpu_seconds - first.cpu_seconds) / (last.uptime - first.uptime),
            "working_set_mib": last.working_set_mib,
            "peak_mib": last.peak_mib,
            "threads": last.threads,
            "api_per_second": api_requests.total() / api_seconds,
            "store_per_second": store_requests.total() / store_seconds,
            "api_requests": api_requests,
            "store_requests": store_requests,
            "restarts": restarts,
            "warnings": self._release.warnings(),
        }

    def rounds(self, samples: int) -> dict[str, Any]:
        """Time the rounds of one more series, beside whichever others exist."""
        if _TIMED_SERIES not in self._rounds:
            self._create(_TIMED_SERIES)
        self._wait_until_open([_TIMED_SERIES], poll_seconds=0.5)
        warm_up = self._time_round(pause=0)
        # A fixed pause would always meet the same moment between two of the operator's checks.
        pauses = [_OPERATOR_POLL_SECONDS * (1 + index / samples) for index in range(samples)]
        seconds = [self._time_round(pause) for pause in pauses]
        results: dict[str, Any] = {"warm_up_seconds": warm_up, "seconds": seconds}
        if not self._names:
            self._alone_seconds = statistics.median(seconds)
        elif self._alone_seconds is not None:
            results["ratio"] = statistics.median(seconds) / self._alone_seconds
        return results

    def burst(self, kills: bool) -> dict[str, Any]:
        """Complete the open round of every series at once, and check each model."""
        number = self._rounds[self._names[0]]
        trouble = _Trouble(self._release)
        self._deliver_everywhere(number, MEMBERS[:-1])
        delivered = self._deliver_everywhere(number, MEMBERS[-1:])
        self._rounds |= dict.fromkeys(self._names, number + 1)
        results: dict[str, Any] = {}
        if kills:
            self._wait_for_a_third(number)
            trouble.add_current_operator()
            self._release.kill_operator()
            say("killed the operator")
            results["models_at_kill"] = len(self._store.finished(number, self._names))
        finished = self._wait_for_models(number)
        results |= figures.completion(delivered, finished)
        if self._alone_seconds is not None and "last_seconds" in results:
            results["ratio"] = results["last_seconds"] / self._alone_seconds
        results["models"] = len(finished)
        results["exact"] = sum(self._store.is_exact(name, number) for name in finished)
        results["failed_rounds"] = self._release.failed_rounds()
        say(str(results))  # in case the operator is down, and the rest cannot be read
        self._release.wait_until_ready()
        trouble.add_current_operator()
        results["peak_mib"] = self._release.usage().peak_mib
        return results | trouble.totals

    def _create(self, series: str) -> None:
        self._release.create_series(self._store.prepare(series))
        self._rounds[series] = 1

    def _time_round(self, pause: float) -> float:
        number = self._rounds[_TIMED_SERIES]
        self._store.deliver(_TIMED_SERIES, number, MEMBERS[:-1])
        time.sleep(pause)
        self._store.deliver(_TIMED_SERIES, number, MEMBERS[-1:])
        started = time.monotonic()
        self._rounds[_TIMED_SERIES] = number + 1
        self._wait_until_open([_TIMED_SERIES], poll_seconds=0.05)
        seconds = time.monotonic() - started
        if not self._store.is_exact(_TIMED_SERIES, number):
            raise PhaseFailed(f"the model of round {number} differs from NumPy's")
        say(f"round {number}: {seconds:.2f} s")
        return round(seconds, 3)

    def _deliver_everywhere(self, number: int, members: Sequence[str]) -> dict[str, float]:
        say(f"uploading {len(members) * len(self._names)} updates")
        deliver = partial(self._store.deliver, number=number, members=members)
        times = parallel_map(deliver, self._names, _THREADS, name="deliver")
        return dict(zip(self._names, times, strict=True))

    def _wait_until_open(self, names: Sequence[str], poll_seconds: float) -> None:
        deadline = time.monotonic() + self._timeout
        for count, name in enumerate(names, start=1):
            number = self._rounds[name]
            while self._store.current_round(name) < number:
                if time.monotonic() > deadline:
                    raise PhaseFailed(f"{name} did not open round {number} in {self._timeout} s")
                time.sleep(poll_seconds)
            if count % (2 * _BATCH) == 0:
                say(f"{count} of {len(names)} rounds are open")

    def _wait_for_a_third(self, number: int) -> None:
        """Estimate the progress from a few series, which takes little CPU from the operator."""
        sample = self._names[:: max(1, len(self._names) // _SAMPLED_SERIES)]
        deadline = time.monotonic() + self._timeout
        while time.monotonic() < deadline:
            if 3 * len(self._store.finished(number, sample)) >= len(sample):
                return
            time.sleep(_LISTING_SECONDS)

    def _wait_for_models(self, number: int) -> dict[str, float]:
        """Return the finished series once all are, or at the timeout."""
        deadline = time.monotonic() + self._timeout
        finished: dict[str, float] = {}
        for name in self._names:
            finished |= self._store.finished(number, [name])
            while name not in finished and time.monotonic() < deadline:
                say(f"waiting for {name}")
                time.sleep(_LISTING_SECONDS)
                finished |= self._store.finished(number, [name])
        return finished


class _Trouble:
    """Sums retries, warnings and restarts from now on, over operators that each count from zero."""

    def __init__(self, release: Release) -> None:
        self._release = release
        self._before = self._read()
        self.totals: dict[str, Counter[str]] = defaultdict(Counter)

    def add_current_operator(self) -> None:
        """Call once for each of the operator's pods, as late as possible."""
        for kind, counted in self._read().items():
            self.totals[kind] += counted - self._before.pop(kind, Counter())

    def _read(self) -> dict[str, Counter[str]]:
        return {
            "retries": self._release.retries(),
            "warnings": self._release.warnings(),
            "restarts": self._release.restarts(),
        }
