"""Run the trials of an experiment, skipping those that are already stored."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from typing import TYPE_CHECKING, Any

from analysis.memory import next_cap, smallest_cap
from baselines.catalog import form_of
from baselines.ours import GradsSharding
from harness import measured_store
from harness.backend import BUCKET, LocalBackend, gb_seconds, total_peak_bytes
from harness.results import MEMORY_CAP, TIMING_MARKER, UPLOAD, Trial
from harness.updates import TOLERANCE, download
from suites.comparison.experiments import GARBAGE_BYTES

from gradsharding._coordinator.planning.sizing.cheapest import (
    CONNECTION_RATE,
    FUNCTION_RATE,
    REQUEST_SECONDS,
)
from gradsharding._shared.store.preflight import preflight

if TYPE_CHECKING:
    from collections.abc import Iterator

    from harness.functions import Functions
    from harness.native import Native
    from harness.results import ResultFile
    from harness.updates import Workload
    from suites.comparison.experiments import Experiment

PROXIES = 20
"""Rate-limiting proxies, and thus the maximum number of concurrent functions."""


class Bench:
    """A store that holds the updates of one workload at a time."""

    def __init__(self, store: Any, native: Native, functions: Functions, pythons: Any) -> None:
        self._store, self._native, self._functions = store, native, functions
        self._pythons = pythons
        self._work: Workload | None = None
        self._forms: set[str] = set()
        self.garbage, self.max_garbage = 0, GARBAGE_BYTES

    def upload(self, work: Workload, form: str) -> Trial | None:
        """Upload a workload in one format, removing other workloads. Returns None if it is already stored."""
        server = self._store.server
        other = self._work is not None and self._work.name != work.name
        if other or self.garbage > self.max_garbage:
            self.clear()
        if form in self._forms:
            return None
        bucket = server.create_bucket(BUCKET)
        self._work = work
        load, started = os.getloadavg()[0], time.monotonic()
        work.upload(bucket, form)
        seconds = time.monotonic() - started
        self._forms.add(form)
        size = work.form_bytes(form)
        return Trial(
            UPLOAD, work.name, form, 0, 0, False, seconds, bytes_in=size, load=round(load, 1)
        )

    def clear(self) -> None:
        """Remove the bucket, which frees its disk space."""
        self._store.server.remove_bucket(BUCKET)
        self._work, self._forms, self.garbage = None, set(), 0

    @contextlib.contextmanager
    def backend(self, limited: bool) -> Iterator[LocalBackend]:
        """Yield a backend with or without Lambda's limits."""
        endpoints = (
            measured_store.limited(self._store, self._native, PROXIES)
            if limited
            else contextlib.nullcontext(
                measured_store.EndpointPool([self._store.server.endpoint], shared=True)
            )
        )
        with endpoints as pool:
            yield LocalBackend(self._store, BUCKET, pool, self._functions, limited, self._pythons)

    def trial(
        self,
        backend: LocalBackend,
        experiment: Experiment,
        system: Any,
        memory_mib: int,
        repeat: int,
    ) -> Trial:
        """Run one round, check its result against the reference, and delete its outputs."""
        work, bucket = experiment.work, backend.bucket()
        is_ours = isinstance(system, GradsSharding)
        prepared = (
            system.prepared(backend, work, memory_mib)
            if is_ours
            else contextlib.nullcontext(system)
        )
        if is_ours:
            # A coordinator checks a store once, not in every round.
            preflight(backend.coordinators_bucket(), "out/")
        with prepared as ready:
            before = self._store.traffic(BUCKET)
            load, store_before = os.getloadavg()[0], self._store.cpu_seconds()
            started = time.monotonic()
            outcome = ready.run(backend, work, memory_mib)
            seconds = time.monotonic() - started - outcome.uncounted_seconds
        traffic = self._store.traffic(BUCKET).since(before)
        store_cpu_seconds = self._store.cpu_seconds() - store_before
        self.garbage += traffic.bytes_in
        error = 0.0
        if not outcome.oom:
            error = work.error(download(bucket, outcome.outputs, work.layout.dtype))
        if not error <= TOLERANCE[work.layout.dtype]:
            raise SystemExit(
                f"{experiment.key}: the result of {system.name} differs from the float64 mean by {error:.1e}."
            )
        bucket.delete([info.key for info in bucket.list("out/")])
        return Trial(
            experiment.name,
            work.name,
            system.name,
            memory_mib,
            repeat,
            outcome.oom,
            seconds,
            gb_seconds(outcome.calls, memory_mib),
            len(outcome.calls),
            total_peak_bytes(outcome.calls),
            max((call.peak_bytes for call in outcome.calls), default=0),
            *traffic,
            error,
            round(load, 1),
            round(store_cpu_seconds, 2),
        )


def measure(bench: Bench, results: ResultFile, experiment: Experiment) -> None:
    """Run the missing trials. Systems alternate, so that background load affects all of them alike."""
    work = experiment.work
    with bench.backend(experiment.limited) as backend:
        for repeat in range(experiment.repeats):
            for system in experiment.systems:
                if experiment.name == MEMORY_CAP:
                    find_smallest_cap(bench, backend, results, experiment, system)
                    continue
                if repeat >= experiment.repeats_of(system):
                    continue
                memory_mib = experiment.memory_mib or smallest_cap(results, work, system)
                if memory_mib is not None and not results.find(
                    experiment.name, work.name, system.name, repeat=repeat
                ):
                    record_trial(bench, backend, results, experiment, system, memory_mib, repeat)


def record_trial(
    bench: Bench,
    backend: LocalBackend,
    results: ResultFile,
    experiment: Experiment,
    system: Any,
    memory_mib: int,
    repeat: int,
) -> Trial:
    """Run, save and log one trial."""
    uploaded = bench.upload(experiment.work, form_of(system))
    if uploaded is not None:
        results.add(uploaded)
    trial = bench.trial(backend, experiment, system, memory_mib, repeat)
    results.add(trial)
    how = "out of memory" if trial.oom else f"{trial.seconds:.1f} s"
    sys.stderr.write(
        f"{time.strftime('%H:%M:%S')}  {experiment.key}  {system.name} in {memory_mib} MiB: {how}\n"
    )
    return trial


def find_smallest_cap(
    bench: Bench, backend: LocalBackend, results: ResultFile, experiment: Experiment, system: Any
) -> None:
    """Try caps until the smallest working one is known."""
    while (memory_mib := next_cap(results, experiment.work, system)) is not None:
        record_trial(bench, backend, results, experiment, system, memory_mib, repeat=0)


def limits(functions: Functions) -> str:
    """Describe the limits for the result file. Resuming a run compares this text, so it must stay stable."""
    return (
        f"{functions.enforced}; in the Lambda set {FUNCTION_RATE / 1e6:.0f} MB/s for each "
        f"function over TLS, {CONNECTION_RATE / 1e6:.0f} MB/s for each connection, "
        f"{REQUEST_SECONDS * 1000:.0f} ms to the first byte, "
        "and a processor share of its memory / 1,769 MiB once it has loaded its code, "
        f"a whole one before, as far as those of the machine go round; a call is {TIMING_MARKER}"
    )
