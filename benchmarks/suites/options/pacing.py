"""Fix in rounds and steps what would otherwise depend on the machine's speed."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import mlp
import torch
from suites.options.cells import SITES
from suites.options.forking import FORK

from gradsharding._site.training.pace import OVERLAP_SHARE
from gradsharding.training import Site

if TYPE_CHECKING:
    from collections.abc import Iterator

    from suites.options.cells import Run

    from gradsharding.training import Round

MERGE_STEP = int(OVERLAP_SHARE * mlp.STEPS)
RUNNER = "runner"
_PATIENCE_SECONDS = 600


class Positions:
    """The last round that the runner has opened, and that each site is done with. Forks share it."""

    def __init__(self) -> None:
        self._rounds = {name: FORK.RawValue("i", 0) for name in (RUNNER, *SITES)}

    def reach(self, name: str, number: int) -> None:
        """Record that a process has reached a round."""
        self._rounds[name].value = number

    def wait_for(self, name: str, number: int) -> None:
        """Wait until a process has reached a round."""
        limit = time.monotonic() + _PATIENCE_SECONDS
        while self._rounds[name].value < number:
            if time.monotonic() > limit:
                raise SystemExit(f"{name} never reached round {number}.")
            time.sleep(0.05)


class PacedSite(Site):
    """A ``Site`` that takes all its steps, and delays calls until the schedule allows them.

    Attributes:
        merges: How often a global model changed the weights in the middle of a round.
    """

    def __init__(
        self, model: torch.nn.Module, run: Run, name: str, positions: Positions, **options: Any
    ) -> None:
        super().__init__(model, overlap=run.variant == "overlap", **options)
        self.merges = 0
        self._first_layer = next(model.parameters())
        self._run = run
        self._name = name
        self._positions = positions
        self._number = 0
        self._steps = 0

    def rounds(self) -> Iterator[Round]:
        """Yield the rounds. Waiting for the runner here saves the CPU time of polling the store."""
        for round_ in super().rounds():
            self._number = round_.number
            self._steps = 0
            yield replace(round_, _should_stop=partial(self._after_step, round_))
            if self._run.variant != "overlap":
                self._positions.wait_for(RUNNER, self._number + 1)

    def submit(self, **arguments: Any) -> None:
        """Submit the update. A site whose turn it is to miss the round does so late, or never."""
        if self._run.missing_site(self._number) == self._name:
            self._positions.reach(self._name, self._number)
            if self._run.variant == "absent" or self._number == self._run.rounds:
                return
            self._number += 1
            self._positions.wait_for(RUNNER, self._number)
        super().submit(**arguments)
        self._positions.reach(self._name, self._number)

    def _after_step(self, round_: Round) -> bool:
        """Hold back the calls of ``should_stop``, so that overlap merges as late as it may."""
        self._steps += 1
        if self._steps == MERGE_STEP:
            before = self._first_layer.detach().clone()
            for _ in range(MERGE_STEP):
                round_.should_stop()
            self.merges += not torch.equal(before, self._first_layer)
        elif self._steps > MERGE_STEP:
            round_.should_stop()
        return False
