"""Warn if a round's adapters were trained over different frozen weights. No I/O."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from gradsharding.errors import ModelWarning
from gradsharding.formats.header import listed, quoted
from gradsharding.formats.metadata.frozen import REMEDY, differing, sketches_in
from gradsharding.reason import WarningCode
from gradsharding.rounds.collection.collected import Update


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
            )
            return
