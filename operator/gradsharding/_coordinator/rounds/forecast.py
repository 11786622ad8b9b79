"""Predict when a collecting round will close, and which functions it will need. No I/O.

A forecast starts functions early, and lets ``plan`` recommend their size. If it is wrong, the round
is only slower.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import cycle, islice

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import assumed_plan, plan_before_updates
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.collection.collect import closing_count
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._coordinator.rounds.reading.base_model import BaseInputs
from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding._coordinator.rounds.state.step import Step
from gradsharding._shared.secure.phases import Phase
from gradsharding.api.spec import RoundSpec


class Sign(Enum):
    """A sign that collection may end at any moment."""

    LAST_UPDATE = auto()
    """One more update would close the round."""
    UNMASKING = auto()
    """A secure round has its updates. Sites answer the remaining phases without training."""


@dataclass(frozen=True, slots=True)
class KnownInputs:
    """The inputs of a round's plan so far. Without any update, ``layout`` is that of its model."""

    spec: RoundSpec
    tuning: Tuning
    collected: Collected
    base: BaseInputs | None
    layout: TensorLayout

    @property
    def has_update(self) -> bool:
        """Whether an update's header is known, which says more than the model's."""
        return bool(self.collected.accepted)

    def plan(self, updates: int) -> Plan:
        """Predict the first plan of a round of this many updates. Raises RoundFailed."""
        spec = self.spec
        base = self.base.plan if self.base else None
        if spec.secure is not None and base is not None:
            return assumed_plan(spec, self.layout, base, self.tuning)
        if self.has_update:
            accepted = tuple(islice(cycle(self.collected.accepted), updates))
            complete = replace(self.collected, accepted=accepted, rejected=(), attendance=None)
            return propose(spec, "", complete, self.tuning, base)
        return plan_before_updates(spec, self.layout, base, updates, self.tuning)


@dataclass(frozen=True, slots=True)
class Forecast:
    """The prospects of a collecting round."""

    inputs: KnownInputs
    expected: int
    """The number of updates if every awaited one arrives."""
    present: int
    """The number of updates if no other arrives."""
    sign: Sign | None = None
    closes_at: float | None = None
    """The Unix time at which the round proceeds with the present updates. None without a quorum."""


def plain_forecast(inputs: KnownInputs, step: Step, replacements: int) -> Forecast:
    """Forecast a waiting round without masks, which awaits this many ``replacements``."""
    min_count = inputs.spec.updates.min_count
    present = len(inputs.collected.accepted)
    closing = closing_count(inputs.spec, inputs.collected)
    closes_at = step.until if present >= min_count else None
    if closing is None:
        return Forecast(inputs, max(present, min_count), present, None, closes_at)
    missing = max(closing - present, 0) + replacements
    # The only site of a round has just begun to train when its update is the last one missing.
    is_near = missing == 1 and present > 0 and closing >= min_count
    sign = Sign.LAST_UPDATE if is_near else None
    return Forecast(inputs, max(closing, min_count), present, sign, closes_at)


def secure_forecast(inputs: KnownInputs, step: Step, phase: Phase | None) -> Forecast:
    """Forecast a secure round that waits in ``phase``."""
    spec = inputs.spec
    assert spec.secure is not None
    roster = spec.secure.roster
    everyone = len(roster.names)
    present = len(inputs.collected.accepted)
    if phase in (Phase.CONFIRM, Phase.REVEAL):
        return Forecast(inputs, everyone, present, Sign.UNMASKING, step.until)
    # Before the sites train, no update is present, so those phases wake nothing.
    needed = max(roster.threshold, spec.updates.min_count)
    is_near = len(step.awaited) == 1 and present + 1 >= needed
    sign = Sign.LAST_UPDATE if is_near else None
    return Forecast(inputs, everyone, present, sign, step.until if present >= needed else None)
