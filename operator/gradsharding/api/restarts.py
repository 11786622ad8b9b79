"""The times that a series went back to an earlier model, because of ``spec.discardedRounds``.

``series/restart_record.py`` stores these values. This module performs no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Restart:
    """One return to an earlier model.

    Attributes:
        round: The number under which the series continues. It may be beyond the last round.
        model_round: The round whose model remains, or None for the initial model.
        discarded: The rounds whose models no longer count.
        abandoned: The rounds that had no model yet. They do not count even if they wrote one since.
    """

    round: int
    model_round: int | None
    discarded: tuple[int, ...] = ()
    abandoned: tuple[int, ...] = ()

    def drops(self, number: int) -> bool:
        """Return whether this restart discarded or abandoned a round."""
        return number in self.discarded or number in self.abandoned

    def describe(self) -> str:
        """Say what happened, for a log or an Event."""
        model = "the initial model"
        if self.model_round is not None:
            model = f"the model of round {self.model_round}"
        steps = [f"went back to {model}"]
        if self.discarded:
            steps.append(f"discarded {_describe_rounds(self.discarded)}")
        if self.abandoned:
            steps.append(f"abandoned {_describe_rounds(self.abandoned)}")
        return f"{', '.join(steps)}; the next round has the number {self.round}"


@dataclass(frozen=True, slots=True)
class Restarts:
    """Every restart of a series.

    Attributes:
        history: The restarts, oldest first.
        entries: The entries of ``spec.discardedRounds`` that have been applied. An entry whose
            round has no model that counts needs no restart.
    """

    history: tuple[Restart, ...] = ()
    entries: tuple[int, ...] = ()

    @property
    def latest(self) -> Restart | None:
        """The last restart, or None if the series has never gone back."""
        return self.history[-1] if self.history else None

    @property
    def dropped(self) -> tuple[int, ...]:
        """The discarded and abandoned rounds, in order."""
        numbers: set[int] = set()
        for restart in self.history:
            numbers.update(restart.discarded, restart.abandoned)
        return tuple(sorted(numbers))

    def drops(self, number: int) -> bool:
        """Return whether a round was discarded or abandoned."""
        return any(restart.drops(number) for restart in self.history)

    def before(self, number: int) -> Restart | None:
        """Return the last restart at or before a round, or None."""
        return next((found for found in reversed(self.history) if found.round <= number), None)


NO_RESTARTS = Restarts()


def _describe_rounds(numbers: Sequence[int]) -> str:
    """Name sorted rounds in a bounded length."""
    if len(numbers) == 1:
        return f"round {numbers[0]}"
    if len(numbers) == 2:
        return f"rounds {numbers[0]} and {numbers[1]}"
    return f"{len(numbers)} rounds from {numbers[0]} to {numbers[-1]}"
