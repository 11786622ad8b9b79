"""Reject adapters of another base model, and warn about smaller differences. No I/O."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache

from gradsharding._coordinator.rounds.checks.agreement import outvoted
from gradsharding._coordinator.rounds.reading.collected import Rejection, Update
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import UpdateHeader
from gradsharding.formats.header import listed, quoted
from gradsharding.formats.metadata.frozen import (
    REMEDY,
    differing,
    is_other_model,
    marked_frozen,
    sketches_in,
)


def reject_other_frozen(updates: Sequence[Update], model: UpdateHeader | None) -> list[Rejection]:
    """Compare the sketches with those of the initial adapter, or else with the majority's."""
    parse = lru_cache(maxsize=8)(sketches_in)

    def differ(mark: str, other: str) -> bool:
        return is_other_model(parse(mark), parse(other))

    marks = {update.key: update.frozen for update in updates if parse(update.frozen)}
    initial = marked_frozen(model.metadata) if model else ""
    if parse(initial):
        keys = {key for key, mark in marks.items() if differ(initial, mark)}
        source = "the initial adapter"
    else:
        keys = set(outvoted(marks, differ))
        source = "most updates"
    reason = f"it was trained over another base model than {source}: load the same one everywhere"
    return [Rejection(update.key, update.etag, reason) for update in updates if update.key in keys]


def frozen_warnings(
    updates: Sequence[Update], name_of: Callable[[str], str]
) -> Iterator[ModelWarning]:
    """Name the first update whose sketches differ from the most common ones.

    The message has names instead of keys, so that it is the same in each round of a series, which
    then prints it once.
    """
    first_keys = {update.frozen: update.key for update in reversed(updates)}
    counts = Counter(update.frozen for update in updates)
    readable = (
        (name_of(first_keys[mark]), sketches)
        for mark, _ in counts.most_common()
        if (sketches := sketches_in(mark))
    )
    usual_name, usual = next(readable, ("", {}))
    for name, sketches in readable:
        if tensors := differing(usual, sketches):
            yield ModelWarning(
                WarningCode.FROZEN_WEIGHTS_DIFFER,
                f"{quoted(name)} trained its adapter over other frozen weights than "
                f"{quoted(usual_name)}: {listed(tensors)}. {REMEDY}",
                members=(usual_name, name),
                own_message="this site and another trained their adapters over different frozen "
                f"weights: {listed(tensors)}. {REMEDY}",
            )
            return
