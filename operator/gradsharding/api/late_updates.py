"""Parse ``spec.lateUpdates``, which lets an update count in a later round than its own."""

from dataclasses import dataclass

from gradsharding.api import validation as names
from gradsharding.api.aggregation import number_between
from gradsharding.api.fields import Fields, join_or
from gradsharding.api.sections import AggregationSpec, UpdatesSpec
from gradsharding.errors import ResourceError
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.task import DELTAS

MAX_STALENESS = 32
"""A round lists this many earlier prefixes, and each member gets a write URL for all of them."""

MAX_EXPONENT = 4
ROUND_NUMBERS = range(2_000_000 + 1)

AVERAGING_METHODS = sorted(name for name, method in METHODS.items() if method.is_linear)
"""The methods that accept late updates. The others compare or mask updates of one base model."""

# Messages shared with the CEL rules of the CRDs.
ONLY_AVERAGES = f"applies only to {join_or(AVERAGING_METHODS)}"
NEEDS_MEMBERS = "requires spec.members, so that each site counts at most once"
NEEDS_DELTAS = (
    "requires aggregation.base and updates.content Deltas, because a late update is a step from "
    "an older model"
)
ONLY_EARLIER = "must have lower numbers than lateUpdates.round, and other prefixes than updates"


@dataclass(frozen=True, slots=True)
class LateUpdates:
    """A series' policy: an update may count in the next ``max_staleness`` rounds.

    It is then multiplied by ``(1 + staleness) ** -exponent``.
    """

    max_staleness: int
    exponent: float = 0.0


@dataclass(frozen=True, slots=True)
class EarlierRound:
    """A round whose unused updates still count. It has the same buckets as the current one."""

    round: int
    prefix: str
    output_key: str


@dataclass(frozen=True, slots=True)
class LateWindow:
    """A round's own number, and the earlier rounds whose updates it reads."""

    round: int
    exponent: float = 0.0
    rounds: tuple[EarlierRound, ...] = ()

    def discount(self, staleness: int) -> float:
        """Return the factor of an update that has missed this many successful rounds."""
        return float((1 + staleness) ** -self.exponent)


def read_policy(spec: Fields) -> LateUpdates | None:
    """Read a series' ``lateUpdates``, or None if unset. Raises ResourceError."""
    if not spec.given("lateUpdates"):
        return None
    at = spec.section("lateUpdates", ("maxStaleness", "exponent"))
    return LateUpdates(at.integer("maxStaleness", range(1, MAX_STALENESS + 1)), _exponent(at))


def read_window(
    spec: Fields, updates: UpdatesSpec, aggregation: AggregationSpec
) -> LateWindow | None:
    """Read a round's ``lateUpdates``, or None if unset. Raises ResourceError."""
    if not spec.given("lateUpdates"):
        return None
    check_policy(spec, aggregation.method)
    if aggregation.base is None or updates.content != DELTAS:
        raise ResourceError(f"spec.lateUpdates {NEEDS_DELTAS}")
    at = spec.section("lateUpdates", ("round", "exponent", "rounds"))
    number = at.integer("round", ROUND_NUMBERS)
    fields = ("round", "prefix", "outputKey")
    rounds: dict[int, EarlierRound] = {}
    rows = at.sections("rounds", fields, MAX_STALENESS) if at.given("rounds") else []
    for index, row in enumerate(rows):
        earlier = EarlierRound(
            row.integer("round", ROUND_NUMBERS),
            row.text("prefix", names.PREFIX),
            row.text("outputKey", names.KEY),
        )
        if earlier.round in rounds:
            raise ResourceError(f"{at.path('rounds')}[{index}] repeats the number {earlier.round}")
        if earlier.round >= number or earlier.prefix == updates.prefix:
            raise ResourceError(f"{at.path('rounds')} {ONLY_EARLIER}; got round {earlier.round}")
        rounds[earlier.round] = earlier
    return LateWindow(
        number, _exponent(at), tuple(rounds[round_number] for round_number in sorted(rounds))
    )


def check_policy(spec: Fields, method: str) -> None:
    """Validate what late updates require of both a round and a series. Raises ResourceError."""
    if method not in AVERAGING_METHODS:
        raise ResourceError(f"spec.lateUpdates {ONLY_AVERAGES}; method is {method}")
    if not spec.given("members"):
        raise ResourceError(f"spec.lateUpdates {NEEDS_MEMBERS}")


def _exponent(at: Fields) -> float:
    return number_between(at, "exponent", 0, MAX_EXPONENT) if at.given("exponent") else 0.0
