"""Choose the cells of one model, and measure those that its saved run lacks."""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from statistics import median
from typing import TYPE_CHECKING

from analysis.planned_rounds import recommended_mib
from analysis.table_cells import (
    CLIENTS,
    DEFAULT_LIMIT,
    DEFAULT_MIB,
    HEADLINE_ROUNDS,
    OURS,
    TREES,
    Cell,
    baseline_sizes,
    needed_mib,
)
from analysis.table_rows import at_equal_cost, rows_of
from harness.functions import MB_PER_PROCESSOR
from harness.results import read_json, write_json

from gradsharding._coordinator.planning.estimates.recommendation import TOLERANCE

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from analysis.table_cells import Model
    from analysis.table_rows import Row
    from suites.paper.measure import Bench


@dataclass(frozen=True)
class Sweep:
    """Gives each cell ``repeats`` rounds, and saves the run in ``file`` after each."""

    bench: Bench
    model: Model
    file: Path
    mode: str
    repeats: int

    def measure(self, system: str, limits: Sequence[int], sizes: Sequence[int]) -> None:
        """Measure a system. Without ``limits`` or ``sizes``, it gets its usual ones."""
        for limit in self._limits(system, limits):
            if system in OURS:
                for size in sizes or self._our_sizes(system, limit):
                    self._seconds(Cell(system, limit, size))
            else:
                self._measure_baseline(system, limit, sizes)

    def measure_at_equal_cost(self, settings: Sequence[tuple[int, int]]) -> None:
        """Try the paper's algorithm with these functions and MiB, and repeat the compared cells."""
        repeated = replace(self, repeats=max(self.repeats, HEADLINE_ROUNDS))
        default = Cell("ours", DEFAULT_LIMIT, DEFAULT_MIB)
        repeated._seconds(default)
        for functions, memory_mib in settings:
            self._seconds(Cell("paper", functions, memory_mib))
        # Further rounds change a setting's medians, so that another may take its place.
        while len((rival := self._rival(default)).times) < repeated.repeats:
            repeated._seconds(rival.cell)

    def _rival(self, default: Cell) -> Row:
        run = read_json(self.file)
        rounds = [saved for saved in run["rounds"] if saved["mode"] == self.mode]
        rows = rows_of(self.model.layout, rounds, run["surroundings"]["release"])
        (ours,) = (row for row in rows if row.cell == default)
        return at_equal_cost([row for row in rows if row.cell.system == "paper"], ours)

    def _limits(self, system: str, requested: Sequence[int]) -> Sequence[int]:
        if system in TREES:
            return [1]
        if requested:
            return requested
        if system not in OURS:
            return sorted({*self.model.limits, *self.model.paper_limits})
        return [DEFAULT_LIMIT] if OURS[system] else self.model.limits

    def _our_sizes(self, system: str, limit: int) -> list[int]:
        """Offer a plain round a whole core too, as the baselines are."""
        encoding = OURS[system]
        size = recommended_mib(self.model.layout, CLIENTS, encoding, limit)
        return [size] if encoding else [DEFAULT_MIB, size, MB_PER_PROCESSOR]

    def _measure_baseline(self, system: str, limit: int, requested: Sequence[int]) -> None:
        """Try the sizes from the least up to the one that the rule of ``plan`` would recommend."""
        least_mib = needed_mib(self.model.layout, limit)
        sizes = requested or baseline_sizes(self.model.layout, limit)
        cells = [Cell(system, limit, size) for size in sizes if size >= least_mib]
        if not cells:
            print(f"{system}: not run, because its functions need {least_mib:,} MiB")
            return
        shortest = self._seconds(cells[-1])
        for cell in cells:
            is_fast = self._seconds(cell) <= TOLERANCE * shortest
            if is_fast and not requested:
                return

    def _seconds(self, cell: Cell) -> float:
        """Measure a cell's missing rounds, and return the median time of all."""
        run = read_json(self.file)
        setting = {**cell._asdict(), "mode": self.mode}
        times = [saved["seconds"] for saved in run["rounds"] if setting.items() <= saved.items()]
        while len(times) < self.repeats:
            measured = self.bench.run(cell, self.mode)
            times.append(measured.seconds)
            run["rounds"].append(setting | asdict(measured))
            write_json(self.file, run)
            print(
                f"{cell.system}, {measured.functions} functions of {cell.memory_mib} MiB: "
                f"{measured.seconds:.1f} s",
                flush=True,
            )
        return median(times)
