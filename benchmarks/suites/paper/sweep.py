"""Measure those cells of one model that its saved run lacks."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from analysis.table_cells import (
    COMPARED_MIB,
    DEFAULT,
    FROM_LAST_UPDATE,
    HEADLINE_ROUNDS,
    IN_TURNS,
    OURS,
    SAMPLE,
    SYSTEMS,
    Cell,
    needed_mib,
)
from analysis.table_rows import at_equal_cost, rows_of
from harness.results import read_json, write_json

if TYPE_CHECKING:
    from pathlib import Path

    from analysis.table_cells import Model
    from analysis.table_rows import Row
    from suites.paper.measure import Bench


@dataclass(frozen=True)
class Sweep:
    """Measures cells, and saves the run in ``file`` after each round."""

    bench: Bench
    model: Model
    file: Path

    def measure_published(self) -> None:
        """Measure what the pages show."""
        for memory_mib in COMPARED_MIB:
            self.measure(DEFAULT._replace(memory_mib=memory_mib), rounds=HEADLINE_ROUNDS)
        self.measure(DEFAULT, FROM_LAST_UPDATE, HEADLINE_ROUNDS)
        near = [Cell("paper", *setting) for setting in self.model.near_our_cost]
        # Cells that read the same objects follow each other, which saves uploading them again.
        for cell in sorted({*self.model.others, *self.model.on_aws, *near}, key=_by_inputs):
            self.measure(cell)
        for cell in self.model.in_turns:
            self.measure(cell, IN_TURNS)
        # Further rounds change a setting's medians, so that another may take its place.
        while len((rival := self._rival()).times) < HEADLINE_ROUNDS:
            self.measure(rival.cell, rounds=HEADLINE_ROUNDS)

    def measure(self, cell: Cell, mode: str = SAMPLE, rounds: int = 1) -> None:
        """Measure those of a cell's ``rounds`` that are not saved yet."""
        least_mib = needed_mib(self.model.layout, cell.limit)
        if cell.system not in OURS and cell.memory_mib < least_mib:
            print(f"{cell.system}: not run, because its functions need {least_mib:,} MiB")
            return
        run = read_json(self.file)
        setting = {**cell._asdict(), "mode": mode}
        saved = sum(setting.items() <= round_.items() for round_ in run["rounds"])
        for _ in range(saved, rounds):
            measured = self.bench.run(cell, mode)
            run["rounds"].append(setting | asdict(measured))
            write_json(self.file, run)
            (row,) = rows_of(self.model.layout, run["rounds"][-1:])
            print(
                f"{cell.system}, {measured.functions} functions of {cell.memory_mib} MiB: "
                f"{row.seconds:.1f} s, ${row.total_usd:.2f}",
                flush=True,
            )

    def _rival(self) -> Row:
        rounds = [saved for saved in read_json(self.file)["rounds"] if saved["mode"] == SAMPLE]
        rows = rows_of(self.model.layout, rounds)
        (ours,) = (row for row in rows if row.cell == DEFAULT)
        return at_equal_cost([row for row in rows if row.cell.system == "paper"], ours)


def _by_inputs(cell: Cell) -> tuple[int, Cell]:
    return SYSTEMS.index(cell.system), cell
