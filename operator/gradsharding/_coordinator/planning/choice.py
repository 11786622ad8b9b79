"""Select the participants that a method aggregates, based on their measured distances."""

from collections.abc import Sequence
from dataclasses import replace

from gradsharding._coordinator.planning.plan import Plan
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.methods.measurements import Distances, pairs


def among(distances: Sequence[float], count: int, staying: Sequence[int]) -> tuple[float, ...]:
    """Restrict the pairwise distances of ``count`` participants to the pairs in ``staying``."""
    wanted = set(staying)
    return tuple(
        distance
        for (i, j), distance in zip(pairs(count), distances, strict=True)
        if i in wanted and j in wanted
    )


def with_measured(plan: Plan, measured: Sequence[float]) -> Plan:
    """Return the plan with the results of its own measurement pass."""
    wanted = plan.measuring
    if wanted is None or wanted.name == Distances.name:
        return replace(plan, distances=tuple(measured))
    norms = {
        participant.key: norm for participant, norm in zip(plan.sources, measured, strict=True)
    }
    return replace(
        plan,
        participants=tuple(
            replace(participant, squared_norm=norms.get(participant.key, participant.squared_norm))
            for participant in plan.participants
        ),
    )


def scores_of(plan: Plan) -> list[float]:
    """Return each participant's selection score, or an empty list without a selection."""
    if plan.distances is None or not plan.aggregation.chooses:
        return []
    return plan.aggregation.scores(plan.distances, len(plan.participants), plan.method.parameters)


def chosen(plan: Plan) -> Plan:
    """Mark the participants that the method selects. Raises RoundFailed if too few remain."""
    if plan.distances is None or not plan.aggregation.chooses:
        return plan
    method = plan.aggregation
    parameters = plan.method.parameters
    count = len(plan.participants)
    for floor in method.floors(parameters):
        if count < floor.least:
            raise RoundFailed(
                Reason.QUORUM_NOT_MET,
                f"too few participants remain ({count}): {method.name} requires at least "
                f"{floor.words} = {floor.least}",
            )
    kept = set(method.choose(plan.distances, count, parameters))
    return replace(
        plan,
        participants=tuple(
            replace(participant, is_chosen=i in kept)
            for i, participant in enumerate(plan.participants)
        ),
    )
