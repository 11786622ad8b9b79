"""Parse ``spec.members``, the sites that train or evaluate, and draw each round's sample."""

import hashlib
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

from gradsharding._shared.secure.roster import MAX_WEIGHT, strip_pasted
from gradsharding.api import validation as names
from gradsharding.api.fields import Fields, describe_value
from gradsharding.errors import ResourceError

MAX_MEMBERS = 1024
MAX_SAMPLE = 256
"""The pointer names the sample, and this many of the longest names take a quarter of it."""

_SEEDS = range(2**31)

TRAINER = "Trainer"
EVALUATOR = "Evaluator"

_FIELDS = ("name", "publicKey", "weight")
_SERIES_FIELDS = (*_FIELDS, "secretName", "role")

# Messages shared with the CEL rules of the CRDs.
ONLY_SECURE = "must have no publicKey or weight outside the roster of secureAggregation"
NEEDS_KEY = "must each have a publicKey with secureAggregation, as 'gradsharding keygen' prints it"
DISTINCT_KEYS = "must have distinct public keys"
SAMPLING_NEEDS = "requires spec.members and spec.pointer, which tells each site whether it trains"
NOT_SECURE = "must not be set with secureAggregation, whose threshold counts the whole roster"
NOT_LATE = "must not be set with lateUpdates, because a later round has another sample"
BELOW_QUORUM = "must be at least template.updates.minCount, or no round could succeed"
NO_SECURE_EVALUATOR = "must have no Evaluator with secureAggregation, where every member trains"


@dataclass(frozen=True, slots=True)
class Member:
    """A site of a federation. Its name is safe as one key segment and as a folder name.

    Only the members of a series with secure aggregation have a key and a weight. ``secret_name``
    names the Secret in which the operator keeps the invitation. It never reaches a round, and
    neither does an evaluator, which only scores the models of its series.
    """

    name: str
    public_key: str | None = None
    weight: int = 1
    secret_name: str | None = None
    is_evaluator: bool = False


def read_members(
    spec: Fields, has_keys: bool = False, *, in_series: bool = False
) -> tuple[Member, ...] | None:
    """Read the members of a round or series, or None if unset. Raises ResourceError.

    The list may be shorter than ``minCount``, even empty, so that a member can always be removed.
    """
    if spec.is_null("members"):  # what YAML makes of a list whose last entry was deleted
        raise ResourceError(
            f"{spec.path('members')} has no value: write 'members: []' to admit nobody. Without "
            "the field, any update counts"
        )
    if not spec.given("members"):
        return None
    members: dict[str, Member] = {}
    rows = spec.sections("members", _SERIES_FIELDS if in_series else _FIELDS, MAX_MEMBERS)
    for index, at in enumerate(rows):
        name = at.text("name", names.MEMBER)
        if name in members:
            raise ResourceError(
                f"{spec.path('members')}[{index}] repeats the name {describe_value(name)}"
            )
        is_evaluator = at.choice("role", (TRAINER, EVALUATOR), TRAINER) == EVALUATOR
        if is_evaluator and has_keys:
            raise ResourceError(f"{spec.path('members')} {NO_SECURE_EVALUATOR}; {name} is one")
        for field in () if has_keys else filter(at.given, ("publicKey", "weight")):
            raise ResourceError(f"{spec.path('members')} {ONLY_SECURE}; got {at.path(field)}")
        if has_keys and not at.given("publicKey"):
            raise ResourceError(
                f"{spec.path('members')} {NEEDS_KEY}; {at.path('publicKey')} is required"
            )
        # Hidden, because a private key may have been pasted in its place.
        key = at.text("publicKey", names.PUBLIC_KEY, None, hide=True)
        for other in members.values() if key else ():
            if other.public_key == key:
                raise ResourceError(
                    f"{spec.path('members')} {DISTINCT_KEYS}; {other.name} and {name} share one"
                )
        weight = at.integer("weight", range(1, MAX_WEIGHT + 1), 1)
        secret_name = at.text("secretName", names.SECRET, None)
        members[name] = Member(name, key, weight, secret_name, is_evaluator)
    return tuple(members.values())


def normalize_members(document: object) -> object:
    """Return a resource with its members as the CRDs require them, without validating it.

    Outside a cluster, a member may be only a name, and a key may be as it was pasted.
    """
    if not isinstance(document, Mapping):
        return document
    normalized = dict(document)
    for section in ("spec", "secureAggregation"):  # a round's roster has members too
        if section in document:
            normalized[section] = normalize_members(document[section])
    if isinstance(document.get("members"), list):
        normalized["members"] = [_normalize_member(entry) for entry in document["members"]]
    return normalized


def _normalize_member(entry: object) -> object:
    if isinstance(entry, str | int | float):  # the parser then asks for quotes around a number
        return {"name": entry}
    if isinstance(entry, Mapping) and isinstance(entry.get("publicKey"), str):
        return {**entry, "publicKey": strip_pasted(entry["publicKey"])}
    return entry


@dataclass(frozen=True, slots=True)
class Sampling:
    """A series' policy: ``count`` members train in each round."""

    count: int
    seed: int = 0

    def draw(self, names: Iterable[str], number: int) -> tuple[str, ...]:
        """Return the sample for the first attempt at a round."""
        return _ordered(self.seed, number, tuple(names))[: self.count]

    def extend(
        self,
        drawn: Sequence[str],
        names: Sequence[str],
        number: int,
        size: int,
        expired: Container[str] = (),
    ) -> tuple[str, ...]:
        """Add the next names to a round's sample until ``size`` of its members have access.

        A drawn member stays for as long as it is among ``names``. So does an expired one, whose site
        may still have a URL that works, and can show that only by delivering.
        """
        known = set(names)
        sample = [name for name in dict.fromkeys(drawn) if name in known]
        order = _ordered(self.seed, number, tuple(names))
        following = [name for name in order if name not in sample]
        missing = size - sum(name not in expired for name in sample)
        sample += [name for name in following if name not in expired][: max(0, missing)]
        missing = size - len(sample)
        sample += [name for name in following if name in expired][: max(0, missing)]
        return tuple(sample[:MAX_SAMPLE])


@lru_cache(maxsize=16)  # a step builds the specs of the same few rounds many times
def _ordered(seed: int, number: int, names: tuple[str, ...]) -> tuple[str, ...]:
    def rank(name: str) -> bytes:
        return hashlib.sha256(f"{seed}/{number}/{name}".encode()).digest()

    return tuple(sorted(names, key=rank))


def in_sample(members: Iterable[Member], sample: Sequence[str] | None) -> tuple[Member, ...]:
    """Narrow members to a round's sample, if it has one."""
    if sample is None:
        return tuple(members)
    sampled = set(sample)
    return tuple(member for member in members if member.name in sampled)


def read_sampling(spec: Fields) -> Sampling | None:
    """Read a series' ``sampling``, or None if unset. Raises ResourceError."""
    if not spec.given("sampling"):
        return None
    at = spec.section("sampling", ("count", "seed"))
    if not spec.given("members") or not spec.given("pointer"):
        raise ResourceError(f"spec.sampling {SAMPLING_NEEDS}")
    if spec.given("secureAggregation"):
        raise ResourceError(f"spec.sampling {NOT_SECURE}")
    if spec.given("lateUpdates"):
        raise ResourceError(f"spec.sampling {NOT_LATE}")
    return Sampling(at.integer("count", range(1, MAX_SAMPLE + 1)), at.integer("seed", _SEEDS, 0))


def check_quorum(sampling: Sampling, min_count: int) -> None:
    """Raise ResourceError if a whole sample would be too few updates."""
    if sampling.count < min_count:
        raise ResourceError(
            f"spec.sampling.count {BELOW_QUORUM}; got {sampling.count}, and minCount is {min_count}"
        )
