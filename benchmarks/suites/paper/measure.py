"""Run one round of one cell in turns, check its output, and compose its time."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from analysis.table_cells import Cell, input_bytes
from baselines.catalog import form_of
from baselines.ours import GradsSharding
from baselines.systems import Paper, Tree
from harness.backend import BUCKET, LocalBackend, gb_seconds
from harness.deltas import BASE_KEY, PREVIOUS, RESIDUAL_NAME, Deltas
from harness.functions import MIB
from harness.layouts import Layout
from harness.measured_store import EndpointPool, limited
from harness.updates import TOLERANCE, download
from suites.comparison.runner import LAMBDA_BYTES_PER_SECOND

from gradsharding.planning.estimates.cost import of_readers, of_updates
from gradsharding.platforms.aws_lambda.prices import PRICES, function_usd
from gradsharding.sdk.inspection.preview import preview
from gradsharding.store.preflight import preflight

if TYPE_CHECKING:
    from collections.abc import Sequence

    from harness.backend import CallCost, RoundResult
    from harness.functions import Functions
    from harness.native import Native
    from harness.updates import Workload
    from suites.paper.store import LinkingStore

RESERVED_BYTES = 4 << 30
"""Memory for the store, this process and outputs that are not yet on disk."""


class Bench:
    """A store that holds one workload, in one system's format at a time."""

    def __init__(
        self, store: LinkingStore, native: Native, functions: Functions, work: Workload
    ) -> None:
        self._store = store
        self._native = native
        self._work = work
        direct = EndpointPool([store.server.endpoint], shared=True)
        self._backend = LocalBackend(store, BUCKET, direct, functions, lambda_limits=True)
        self._bucket = self._backend.bucket()
        self._stored: tuple[Workload, str] | None = None

    def plan(self) -> dict[str, Any]:
        """Return what ``gradsharding plan`` recommends and predicts for a plain round."""
        cell = self.sized(Cell(GradsSharding(None)))
        document = self._preview(cell)
        return {
            "shards": document["shards"]["total"],
            "memory_mib": cell.memory_mib,
            **self._estimate(document),
        }

    def sized(self, cell: Cell) -> Cell:
        """Give a cell without a size the one that ``gradsharding plan`` recommends."""
        if cell.memory_mib is not None:
            return cell
        function = self._preview(cell)["function"]
        return cell._replace(memory_mib=function["recommended_memory_mib"])

    def width(self, cell: Cell) -> int:
        """Return the most functions that a concurrent round can run at once."""
        system = cell.system
        if isinstance(system, Tree):
            return len(system.levels(self._work, "")[0])
        if isinstance(system, GradsSharding):
            spec = system.spec(self._backend, self._work, None, "out/plan.safetensors")
            return spec.function.max_concurrency
        return system.shards

    def room_for(self, cell: Cell) -> int:
        """Return how many functions fit into this machine's memory."""
        total = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        free = total - RESERVED_BYTES
        return max(0, free // (cell.memory_mib * MIB))

    def run(self, cell: Cell, at_once: int, sample: int | None = None) -> dict[str, Any]:
        """Measure one round with up to ``at_once`` functions at a time. Exits if it is wrong.

        With ``sample``, only that many functions of the paper's algorithm run.
        """
        system = cell.system
        if isinstance(system, Paper) and sample and sample < system.shards:
            return self._sampled(cell, at_once, sample)
        result = self._measure(cell, self._work, at_once)
        if isinstance(system, GradsSharding):
            result["encoding"] = system.encoding
            result["max_concurrency"] = self.width(cell)
            result["estimate"] = self._estimate(self._preview(cell))
        return result

    def _sampled(self, cell: Cell, at_once: int, sample: int) -> dict[str, Any]:
        """Run the paper's first functions, and scale their cost to all of them.

        Its functions are independent and equally large. The slowest of a few is no slower than
        the slowest of all, so the time errs in the paper's favor.
        """
        shards = cell.system.shards
        layout = self._work.layout
        elements = layout.elements * sample // shards
        work = replace(self._work, layout=Layout(layout.name, (("shards", (elements,)),)))
        result = self._measure(cell._replace(system=Paper(sample)), work, at_once)
        for count in ("functions", "gets", "puts"):
            result[count] = result[count] * shards // sample
        result["usd"] *= shards / sample
        result["sample"] = sample
        return result

    def _measure(self, cell: Cell, work: Workload, at_once: int) -> dict[str, Any]:
        system = cell.system
        self._upload(cell, work)
        is_ours = isinstance(system, GradsSharding)
        if is_ours:
            system = replace(system, at_once=at_once)
            # A coordinator checks a store once, not in every round.
            preflight(self._bucket, "out/")
        # A function waits for a free endpoint before its clock starts, which makes the turns.
        with limited(self._store, self._native, at_once, LAMBDA_BYTES_PER_SECOND) as pool:
            backend = replace(self._backend, pool=pool, cpu_factor=cell.cpu_factor)
            traffic_before = self._store.traffic(BUCKET)
            idle_before = _idle_seconds()
            started = time.monotonic()
            outcome = system.run(backend, work, cell.memory_mib)
            elapsed = time.monotonic() - started
            idle = _idle_seconds() - idle_before
        traffic = self._store.traffic(BUCKET).since(traffic_before)
        error = self._checked_error(cell, work, outcome)
        self._store.remove("out")
        calls = outcome.calls
        functions_usd = function_usd(gb_seconds(calls, cell.memory_mib), len(calls))
        return {
            # The baselines' coordinators only invoke functions, which counts as no time.
            "seconds": elapsed - outcome.uncounted_seconds if is_ours else critical_path(calls),
            "elapsed_seconds": elapsed,
            "functions": len({call.shard for call in calls}) if is_ours else len(calls),
            "function_seconds": [round(call.seconds, 2) for call in calls],
            "memory_mib": cell.memory_mib,
            "peak_bytes": max(call.peak_bytes for call in calls),
            "gets": traffic.gets,
            "puts": traffic.puts,
            "usd": functions_usd + _store_usd(traffic.gets, traffic.puts),
            "error": error,
            "at_once": at_once,
            "idle_share": idle / elapsed,
        }

    def _checked_error(self, cell: Cell, work: Workload, outcome: RoundResult) -> float:
        """Return the output's largest difference from its reference. Exits if the round is wrong."""
        name = cell.system.name
        if outcome.oom:
            raise SystemExit(f"{name} ran out of memory in {cell.memory_mib} MiB.")
        # Inputs repeat, so a system that skipped a pair of them would still return the mean.
        to_read = input_bytes(work.layout, work.clients, cell.encoding)
        if sum(call.seconds for call in outcome.calls) < to_read / LAMBDA_BYTES_PER_SECOND:
            raise SystemExit(f"{name} ended too early to have read every update.")
        if cell.encoding:
            deltas = Deltas(work, cell.encoding)
            if wrong := deltas.wrong_outputs(self._bucket, outcome.outputs[0]):
                raise SystemExit(f"{name} wrote a wrong {' and '.join(wrong)} in {cell.encoding}.")
            return 0.0
        error = work.error(download(self._bucket, outcome.outputs))
        if not error <= TOLERANCE["F32"]:
            raise SystemExit(f"{name} differs from the float64 mean by {error:.1e}.")
        return error

    def _preview(self, cell: Cell) -> dict[str, Any]:
        self._upload(cell, self._work)
        spec = cell.system.spec(self._backend, self._work, cell.memory_mib, "out/plan.safetensors")
        return preview(spec, self._bucket, self._bucket, False)

    def _estimate(self, document: dict[str, Any]) -> dict[str, float]:
        """Return a plan's prediction without the clients' requests, which no measured round has."""
        clients = self._work.clients
        sizes = document["bytes_per_client"]
        patch_bytes = sizes["download"] if sizes["is_patch"] else 0
        gets = of_readers(clients, sizes["model"], patch_bytes=patch_bytes)
        puts = of_updates(sizes["upload"], clients).puts
        estimate = document["estimate"]
        return {"seconds": estimate["seconds"], "usd": estimate["usd"] - _store_usd(gets, puts)}

    def _upload(self, cell: Cell, work: Workload) -> None:
        form = cell.encoding or form_of(cell.system)
        if (work, form) == self._stored:
            return
        self._store.remove(work.prefix)
        if cell.encoding:
            self._upload_deltas(Deltas(work, cell.encoding))
        else:
            self._store.remove(PREVIOUS)
            replace(work, clients=work.distinct).upload(self._bucket, form)
        if isinstance(cell.system, GradsSharding):
            keys = work.update_keys()
            for client in range(work.distinct, work.clients):
                self._store.link(keys[client % work.distinct], keys[client])
        os.sync()  # Otherwise writing the inputs to disk could slow the first functions.
        self._stored = (work, form)

    def _upload_deltas(self, deltas: Deltas) -> None:
        with ThreadPoolExecutor(1) as pool:  # A single upload would leave a core idle.
            updates = pool.submit(deltas.upload_updates, self._bucket)
            if self._bucket.stat(BASE_KEY) is None:
                deltas.upload_base(self._bucket)
                self._store.link(BASE_KEY, PREVIOUS + RESIDUAL_NAME)
            updates.result()


def critical_path(calls: Sequence[CallCost]) -> float:
    """Return the seconds of the slowest function of each level, summed over the levels."""
    levels = {call.level for call in calls}
    return sum(max(call.seconds for call in calls if call.level == level) for level in levels)


def _store_usd(gets: int, puts: int) -> float:
    return gets * PRICES.get + puts * PRICES.put


def _idle_seconds() -> float:
    """Return the time for which the average core has been idle since the machine started."""
    _, idle = Path("/proc/uptime").read_text(encoding="utf-8").split()
    return float(idle) / os.sysconf("SC_NPROCESSORS_ONLN")
