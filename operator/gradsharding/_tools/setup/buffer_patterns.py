"""Turn the patterns of ``--buffers`` into a new series' ``aggregation.buffers``.

The option adds to the statistics that rounds recognize by default, but the field replaces them.
The field therefore gets patterns for those too. They are derived from the model, because no fixed
list can express a rule such as "a ``mean`` beside a ``var``".
"""

import glob
import re
from collections.abc import Collection, Iterator, Sequence
from functools import cache

from gradsharding._tools.session.arguments import UsageError
from gradsharding.formats import quoted
from gradsharding.formats.header import listed
from gradsharding.formats.selection import TensorPatterns
from gradsharding.formats.tensor_roles import statistics


def buffer_patterns(
    given: Sequence[str], names: Collection[str], exclude: Sequence[str]
) -> tuple[str, ...]:
    """Return the given patterns, followed by those of the model's default statistics.

    Raises UsageError if a pattern matches no aggregated tensor, because a series can never change
    its buffers.
    """
    aggregated = sorted(filter(TensorPatterns(exclude=exclude).takes, names))
    for pattern in given:
        _check_matches(pattern, names, aggregated)
    covered = statistics(aggregated, given)
    wanted = covered | statistics(names).intersection(aggregated)

    @cache
    def matches_only_wanted(pattern: str) -> bool:
        return statistics(aggregated, [pattern]) <= wanted

    patterns = list(given)
    for name in sorted(wanted - covered):
        patterns.append(next(filter(matches_only_wanted, _patterns_for(name))))
    return tuple(dict.fromkeys(patterns))


def _check_matches(pattern: str, names: Collection[str], aggregated: Sequence[str]) -> None:
    if statistics(aggregated, [pattern]):
        return
    if statistics(names, [pattern]):
        raise UsageError(
            f"--buffers {quoted(pattern)} matches only tensors that --exclude leaves at the sites. "
            "Remove the pattern from one of the two."
        )
    raise UsageError(
        f"--buffers {quoted(pattern)} matches none of the model's tensors, which are "
        f"{listed(sorted(names), 8)}. Give each pattern separately, case-sensitive and for whole "
        "names, such as '*.variance'."
    )


def _patterns_for(name: str) -> Iterator[str]:
    """Yield patterns that match a name, broadest first, since the field has room for only 100."""
    separators = [match.start() for match in re.finditer("[./]", name)]
    for position in reversed(separators):
        yield "*" + glob.escape(name[position:])
    yield glob.escape(name)
