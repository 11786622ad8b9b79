"""Elect the output's dtypes among a plan's participants, in a round without a base.

Updates that are surplus, rejected or dropped have no vote, so the election is repeated whenever the
participants change. Stored offsets do not depend on the output's dtypes, so extents stay valid.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.inputs.vote import elected_dtype
from gradsharding.formats import UpdateHeader
from gradsharding_reducer.task import Span, StoredIndex, spans_of

Dtypes = tuple[str, ...]
"""One dtype per tensor, in the layout's order."""


def dtypes_of(layout: TensorLayout) -> Dtypes:
    """Return the layout's own dtypes."""
    return tuple(tensor.dtype for tensor in layout.tensors)


def logical_dtypes(layout: TensorLayout, headers: Iterable[UpdateHeader]) -> list[Dtypes]:
    """Return ``Participant.dtypes`` for each of the logical headers, which must fit the layout."""
    current = dtypes_of(layout)
    rows = []
    known: dict[int, Dtypes] = {}  # headers with equal tensors share one tuple
    for header in headers:
        if id(header.tensors) not in known:
            found = {tensor.name: tensor.dtype for tensor in header.tensors}
            own = tuple(found[tensor.name] for tensor in layout.tensors)
            known[id(header.tensors)] = () if own == current else own
        rows.append(known[id(header.tensors)])
    return rows


def elect(layout: TensorLayout, participants: Iterable[Participant]) -> Dtypes:
    """Return the dtypes that the participants elect. With a base, these are always the layout's."""
    current = dtypes_of(layout)
    ballots = Counter(participant.dtypes for participant in participants)
    if not any(ballots):
        return current
    votes: list[Counter[str]] = [Counter() for _ in current]
    for ballot, count in ballots.items():
        for tally, dtype in zip(votes, ballot or current, strict=True):
            tally[dtype] += count
    return tuple(map(elected_dtype, votes))


def reelect(
    layout: TensorLayout, participants: Sequence[Participant]
) -> tuple[TensorLayout, tuple[Participant, ...]]:
    """Give the layout the elected dtypes, and describe the participants relative to it.

    If a dtype changes, their measurements are discarded: those depend on the layout's runs, and
    their pass checked for overflow in the previous dtype.
    """
    previous = dtypes_of(layout)
    elected = elect(layout, participants)
    if elected == previous:
        return layout, tuple(participants)
    tensors = TensorLayout.of(
        (old.name, dtype, old.shape) for old, dtype in zip(layout.tensors, elected, strict=True)
    ).tensors

    @cache
    def converted(spans: tuple[Span, ...]) -> tuple[Span, ...]:
        index = StoredIndex(spans)
        rows = []
        for old, new in zip(layout.tensors, tensors, strict=True):
            held = index.overlapping(old.start, old.end)
            rows.append((new.dtype, new.start, new.end, held[0].encoding if held else old.dtype))
        result = spans_of(rows)
        return result if any(span.encoding != span.dtype for span in result) else ()

    def moved(participant: Participant) -> Participant:
        own = participant.dtypes or previous
        return replace(
            participant,
            spans=converted(participant.spans),
            dtypes=() if own == elected else own,
            squared_norm=None,
            is_chosen=True,
        )

    return replace(layout, tensors=tensors), tuple(map(moved, participants))
