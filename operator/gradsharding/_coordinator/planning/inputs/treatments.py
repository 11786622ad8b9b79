"""Decide how a pass treats statistics, integers and quantized tensors, and split the runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from gradsharding_reducer.methods.measurements import Distances, Measurement
from gradsharding_reducer.task import Run, Treatment, has_state

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from gradsharding._coordinator.planning.inputs.layout import TensorLayout
    from gradsharding_reducer.methods.base import AggregationMethod


class Treated(NamedTuple):
    """The runs of a pass, and one ``Treatment`` letter for each; none if all are combined."""

    runs: tuple[Run, ...]
    treatments: str = ""


def treated(
    layout: TensorLayout,
    work: AggregationMethod,
    *,
    has_base: bool,
    has_noise: bool,
    freezes_integers: bool = False,
    borders: Collection[int] = (),
    stale: Sequence[bool] = (),
    measures_statistics: bool = True,
) -> Treated:
    """Split a layout's runs wherever the treatment changes.

    Args:
        layout: The layout, with its statistics and quantized tensors marked.
        work: The pass's measurement or method.
        has_base: Whether the round has a base model, even if this pass does not read it.
        has_noise: Whether the round adds noise, even if this pass does not.
        freezes_integers: Whether integers and booleans keep the base's values.
        borders: The offsets between tensors at which to split as well.
        stale: Whether each update is a delta from an earlier model than the base.
        measures_statistics: Whether statistics count toward distances and norms.

    Returns:
        The runs for the pass's parts and tasks. They cover the same bytes as ``layout.runs``.
    """
    special: dict[str, Treatment] = {}
    integers = [tensor.name for tensor in layout.combined if not has_state(tensor.dtype)]
    if any(stale):
        # A stale delta could make a variance negative, and a stale integer is out of date.
        special = dict.fromkeys(
            (*layout.statistics, *integers), Treatment.FROZEN if all(stale) else Treatment.UNSTEPPED
        )
    if has_noise or (isinstance(work, Measurement) and not measures_statistics):
        special |= dict.fromkeys(layout.statistics, Treatment.FROZEN)
    elif not special and (work.steps or work.patches):  # a step or residual could do so too
        special = dict.fromkeys(layout.statistics, Treatment.UNSTEPPED)
    if freezes_integers:  # they take no noise, so their mean would reveal the sites' counts
        special |= dict.fromkeys(integers, Treatment.FROZEN)
    # After a selection only the chosen updates are read, so the pass before it finds the majority.
    votes = isinstance(work, Distances) and not has_base
    compares = votes or not isinstance(work, Measurement)
    special |= dict.fromkeys(
        layout.quantized, Treatment.IDENTICAL if compares else Treatment.FROZEN
    )
    if not special and not borders:
        return Treated(layout.runs)
    runs: list[Run] = []
    treatments: list[Treatment] = []
    for name, dtype, _, start, end in layout.combined:
        if start == end:
            continue
        treatment = special.get(name, Treatment.COMBINED)
        last = (runs[-1].dtype, runs[-1].end, treatments[-1]) if runs else None
        if last == (dtype, start, treatment) and start not in borders:
            runs[-1] = runs[-1]._replace(end=end)
        else:
            runs.append(Run(dtype, start, end))
            treatments.append(treatment)
    return Treated(tuple(runs), "".join(treatments))
