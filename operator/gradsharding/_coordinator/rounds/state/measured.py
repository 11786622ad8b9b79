"""Sum the per-part results of a measuring revision.

A part's record has one sum per pair of updates, which can take megabytes, and a model can have
thousands of parts. Records are therefore cached without their sums, next to one running total for
each quantity.
"""

from dataclasses import replace

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.state.progress import COUNTED, has_valid_sums, is_within
from gradsharding_reducer.task import PartResult, ReduceResult

_BITS = 1074
"""Every float is a multiple of 2^-1074."""


class Measured:
    """Exact running totals for the plan with this ``digest``."""

    def __init__(self, plan: Plan, digest: str) -> None:
        assert plan.measuring is not None
        self.digest = digest
        self._plan = plan
        self._counted: set[int] = set()
        self._sums = [0] * plan.measuring.quantities(len(plan.sources))

    def keep(self, record: ReduceResult) -> ReduceResult:
        """Add a record's sums to the totals, and return the record without them.

        Each part counts once, since every invocation measures the same sums. An invalid part gets
        no sums and so counts as missing.
        """
        is_valid = record.plan == self.digest and is_within(self._plan, record)
        count = self._count if is_valid else _without_sums
        return replace(record, parts=tuple(map(count, record.parts)))

    def total(self) -> tuple[float, ...]:
        """Return each quantity's total over the counted parts, rounded once."""
        return tuple(total / (1 << _BITS) for total in self._sums)

    def _count(self, part: PartResult) -> PartResult:
        is_planned = part.output == 0 and 1 <= part.number <= len(self._plan.parts)
        if not is_planned or part.sums is None or not has_valid_sums(self._plan, part):
            return _without_sums(part)
        if part.number not in self._counted:
            self._counted.add(part.number)
            for quantity, floats in enumerate(part.sums):
                self._sums[quantity] += sum(map(_in_units, floats))
        return replace(part, sums=COUNTED)


def _without_sums(part: PartResult) -> PartResult:
    return replace(part, sums=None)


def _in_units(value: float) -> int:
    numerator, denominator = value.as_integer_ratio()
    return numerator << (_BITS + 1 - denominator.bit_length())
