"""Parse ``spec.secureAggregation``, and reject the settings that masked updates rule out."""

from dataclasses import dataclass
from typing import Any

from gradsharding._shared.secure.roster import (
    MAX_MEMBERS,
    MIN_MEMBERS,
    Roster,
    RosterMember,
    default_threshold,
)
from gradsharding.api import validation as names
from gradsharding.api.aggregation import number_between
from gradsharding.api.fields import Fields, join_or
from gradsharding.api.late_updates import AVERAGING_METHODS, ROUND_NUMBERS
from gradsharding.api.members import Member, read_members
from gradsharding.api.sections import AggregationSpec, UpdatesSpec
from gradsharding.errors import ResourceError
from gradsharding_reducer.methods import DEFAULT
from gradsharding_reducer.task import DELTAS

FIELD = "secureAggregation"
ROSTER_SIZES = range(MIN_MEMBERS, MAX_MEMBERS + 1)
MIN_RANGE = 0.000001
DEFAULT_RANGE = 8.0
MAX_RANGE = 1e9
_SETTINGS = ("id", "threshold", "range", "modelDigest")

# Messages shared with the CEL rules of the CRDs.
NOT_WITH_MASKS = f"must not be set with {FIELD}, under which only the sum of the updates is known"
ONLY_AVERAGES = (
    f"must be {join_or(AVERAGING_METHODS)} with {FIELD}, under which only the sum of the updates "
    "is known"
)
ROSTER_WEIGHTS = f"must not be set with {FIELD}: set each member's weight instead"
ONLY_UNIFORM = f"must be Uniform with {FIELD}, whose roster has the weights"
ONLY_EXCLUDE = f"must be Exclude with {FIELD}, under which an invalid update is a dropout"
NEEDS_DELTAS = (
    "requires spec.members, aggregation.base and updates.content Deltas, because sites mask their "
    "differences from the base model"
)
ROSTER_SIZE = f"must have {MIN_MEMBERS} to {MAX_MEMBERS} entries with {FIELD}"
MAJORITY = "must be more than half of the members, and at most their number"


@dataclass(frozen=True, slots=True)
class SecureAggregation:
    """A series' settings. Without ``threshold``, it follows the number of members.

    ``range`` is the largest magnitude that an element of a site's delta may have.
    ``model_digest`` pins the config files and the tensor layout; without it, the roster has version 1.
    """

    id: str
    threshold: int | None = None
    range: float = DEFAULT_RANGE
    model_digest: str | None = None

    def roster(self, members: tuple[Member, ...], path: str = "spec.members") -> Roster:
        """Build the roster of these members. Raises ResourceError."""
        count = len(members)
        if count not in ROSTER_SIZES:
            raise ResourceError(f"{path} {ROSTER_SIZE}; got {count}")
        threshold = self.threshold or default_threshold(count)
        if not count / 2 < threshold <= count:
            raise ResourceError(
                f"spec.{FIELD}.threshold {MAJORITY}; got {threshold} for {count} members"
            )
        rows = (
            RosterMember(member.name, member.public_key or "", member.weight) for member in members
        )
        return Roster(self.id, tuple(rows), threshold, self.range, self.model_digest)


@dataclass(frozen=True, slots=True)
class SecureRound:
    """The roster and the round number that every signature of a round covers."""

    roster: Roster
    round: int

    def to_resource(self) -> dict[str, Any]:
        """Convert to a round's ``spec.secureAggregation``."""
        return {**self.roster.to_document(), "round": self.round}


def read_settings(spec: Fields) -> SecureAggregation | None:
    """Read a series' ``secureAggregation``, or None if unset. Raises ResourceError."""
    if spec.is_null(FIELD):  # to read it as unset would turn masking off without a word
        raise ResourceError(f"spec.{FIELD} has no value: set its id, or remove the field")
    return _settings(spec.section(FIELD, _SETTINGS)) if spec.given(FIELD) else None


def read_secure_round(
    spec: Fields, updates: UpdatesSpec, aggregation: AggregationSpec
) -> SecureRound | None:
    """Read a round's ``secureAggregation``, or None if unset. Raises ResourceError."""
    if not spec.given(FIELD):
        return None
    if aggregation.base is None or updates.content != DELTAS or not spec.given("members"):
        raise ResourceError(f"spec.{FIELD} {NEEDS_DELTAS}")
    if aggregation.weighting != "Uniform":
        raise ResourceError(
            f"spec.aggregation.weighting {ONLY_UNIFORM}; got {aggregation.weighting}"
        )
    at = spec.section(FIELD, (*_SETTINGS, "round", "members"))
    roster = _settings(at).roster(read_members(at, has_keys=True) or (), at.path("members"))
    return SecureRound(roster, at.integer("round", ROUND_NUMBERS))


def check_compatible(spec: Fields) -> None:
    """Reject what needs individual updates, in a round's spec or a series' template.

    This comes before the other rules, whose advice would lead to a setting that fails here.
    """
    aggregation = spec.section("aggregation", None)
    output = spec.section("output", None)
    for at, name in (
        *((aggregation, field_name) for field_name in ("noise", "clipping", "maxWeightShare")),
        (output, "patch"),
        (output, "split"),
        (spec, "lateUpdates"),
    ):
        if at.given(name):
            raise ResourceError(f"{at.path(name)} {NOT_WITH_MASKS}")
    if aggregation.given("weights"):
        raise ResourceError(f"{aggregation.path('weights')} {ROSTER_WEIGHTS}")
    for name, default, allowed, message in (
        ("method", DEFAULT, AVERAGING_METHODS, ONLY_AVERAGES),
        # The API server fills in NumExamples, so a template with it must be accepted.
        ("weighting", "Uniform", ["Uniform", "NumExamples"], ONLY_UNIFORM),
        ("invalidUpdatePolicy", "Exclude", ["Exclude"], ONLY_EXCLUDE),
    ):
        aggregation.text(name, (names.Rule(allowed.__contains__, message),), default)


def _settings(at: Fields) -> SecureAggregation:
    return SecureAggregation(
        at.text("id", names.SECURE_ID),
        at.integer("threshold", ROSTER_SIZES, None),
        number_between(at, "range", MIN_RANGE, MAX_RANGE) if at.given("range") else DEFAULT_RANGE,
        at.text("modelDigest", names.MODEL_DIGEST, None),
    )
