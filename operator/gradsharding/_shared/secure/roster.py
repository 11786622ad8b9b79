"""The roster: who takes part, and on what terms. Sites pin its fingerprint."""

import hashlib
import re
import string
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from gradsharding.errors import ResourceError
from gradsharding_reducer.document import MAX_FLOAT, ContractError, Reader, canonical_json

MIN_MEMBERS = 3
MAX_MEMBERS = 100
MAX_WEIGHT = 2**31 - 1
KEY_PREFIX = "ed25519:"
PUBLIC_KEY = KEY_PREFIX + "[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]="
"""32 bytes in base64. The two spare bits are zero, so that a key has only one spelling."""

MODEL_DIGEST = "[0-9a-f]{64}"

_NAME = "[A-Za-z0-9][A-Za-z0-9._-]{0,127}"
# The surrogates stand for the two bytes of a UTF-16 mark, as in ``$(cat north.pub)`` of a file that
# Windows PowerShell wrote.
_PADDING = string.whitespace + "\u00a0\u200b\ufeff\udcff\udcfe"


def default_threshold(members: int) -> int:
    """Return the smallest threshold above two thirds of the members."""
    return 2 * members // 3 + 1


def strip_pasted(text: str) -> str:
    """Remove the whitespace and byte order marks around a key or fingerprint from a text file."""
    return text.strip(_PADDING)


def normalize_fingerprint(text: str) -> str:
    """Return a fingerprint in lower case, without separators. Raises ResourceError."""
    digits = re.sub(r"^\s*sha256:|[\s:-]", "", strip_pasted(text).lower())
    if not re.fullmatch("[0-9a-f]{64}", digits):
        # The text is not shown: it could be a private key, pasted by mistake.
        raise ResourceError(
            "a roster's fingerprint has 64 hexadecimal digits: copy all of it from the output of "
            "`gradsharding roster`"
        )
    return digits


def _require(is_valid: object, what: str, expected: str, value: object) -> None:
    if not is_valid:
        raise ResourceError(f"the roster's {what} must be {expected}, not {value!r:.80}")


@dataclass(frozen=True)
class RosterMember:
    """A site, its public key as ``gradsharding keygen`` prints it, and its weight in the mean."""

    name: str
    public_key: str
    weight: int = 1

    def __post_init__(self) -> None:
        _require(re.fullmatch(_NAME, self.name), "member name", "a plain name", self.name)
        if not re.fullmatch(PUBLIC_KEY, self.public_key):
            raise ResourceError(
                f"the publicKey of {self.name} must be '{KEY_PREFIX}' and 44 characters of base64, "
                "as `gradsharding keygen` prints it"
            )
        is_valid = type(self.weight) is int and 1 <= self.weight <= MAX_WEIGHT
        _require(is_valid, f"weight of {self.name}", f"from 1 to {MAX_WEIGHT}", self.weight)


@dataclass(frozen=True)
class Roster:
    """The terms of a series' secure rounds. Construction raises ResourceError if they are unsafe.

    Attributes:
        id: The series' random identifier, which keeps messages from being replayed in another.
        members: The sites, sorted by name.
        threshold: The number of sites that every phase needs.
        range: The largest magnitude of an element of a delta.
        model_digest: Pins the config files and the tensor layout. A roster with it has version 2.
    """

    id: str
    members: tuple[RosterMember, ...]
    threshold: int
    range: float
    model_digest: str | None = None

    def __post_init__(self) -> None:
        object.__setattr__(
            self, "members", tuple(sorted(self.members, key=lambda member: member.name))
        )
        size = len(self.members)
        _require(re.fullmatch(_NAME, self.id), "id", "letters, digits and hyphens", self.id)
        sizes = f"from {MIN_MEMBERS} to {MAX_MEMBERS}"
        _require(MIN_MEMBERS <= size <= MAX_MEMBERS, "number of members", sizes, size)
        for what, values in (
            ("name", self.names),
            ("key", [member.public_key for member in self.members]),
        ):
            [(value, count)] = Counter(values).most_common(1)
            if count > 1:
                raise ResourceError(f"the roster repeats the {what} {value}: give each its own")
        # At half or below, two disjoint groups could confirm different survivors.
        low = max(MIN_MEMBERS, size // 2 + 1)
        is_safe = type(self.threshold) is int and low <= self.threshold <= size
        _require(is_safe, "threshold", f"from {low} to {size} for {size} members", self.threshold)
        _require(0 < self.range <= MAX_FLOAT, "range", "positive and finite", self.range)
        object.__setattr__(self, "range", float(self.range))  # 8 and 8.0 have one fingerprint
        if self.model_digest is not None:
            is_valid = re.fullmatch(MODEL_DIGEST, self.model_digest)
            _require(is_valid, "modelDigest", "64 hexadecimal digits", self.model_digest)

    @property
    def version(self) -> int:
        """The version of the roster, which also selects what the context covers."""
        return 1 if self.model_digest is None else 2

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The members' names, sorted."""
        return tuple(member.name for member in self.members)

    @property
    def total_weight(self) -> int:
        """The sum of all members' weights."""
        return sum(member.weight for member in self.members)

    def member(self, name: str) -> RosterMember:
        """Return the member with this name. Raises ValueError if there is none."""
        return self.members[self.names.index(name)]

    def weight_of(self, name: str) -> int:
        """Return a member's weight."""
        return self.member(name).weight

    @cached_property
    def digest(self) -> bytes:
        """The SHA-256 of everything in the roster."""
        label = f"gradsharding/roster/{self.version}"
        return hashlib.sha256(canonical_json([label, self.to_document()])).digest()

    @property
    def fingerprint(self) -> str:
        """The digest in hexadecimal."""
        return self.digest.hex()

    def to_document(self) -> dict[str, Any]:
        """Return the roster as a JSON object."""
        rows = [
            {"name": member.name, "publicKey": member.public_key, "weight": member.weight}
            for member in self.members
        ]
        document = {
            "id": self.id,
            "members": rows,
            "threshold": self.threshold,
            "range": self.range,
        }
        if self.model_digest is not None:
            document["modelDigest"] = self.model_digest
        return document

    @staticmethod
    def from_document(document: Any) -> Roster:
        """Parse the result of ``to_document``. Raises ResourceError, also for unknown fields."""
        try:
            at = Reader(document, "roster")
            members = tuple(
                RosterMember(row.string("name"), row.string("publicKey"), row.integer("weight", 1))
                for row in at.objects("members")
            )
            roster = Roster(
                at.string("id"),
                members,
                at.integer("threshold", 0),
                at.number("range"),
                at.string("modelDigest") if at.has("modelDigest") else None,
            )
            at.end()
        except ContractError as error:
            raise ResourceError(str(error)) from None
        return roster

    def changes_since(self, old: Roster) -> list[str]:
        """Describe every difference from an earlier roster, one per line."""
        changes = [f"{name} was removed" for name in old.names if name not in self.names]
        pairs = [
            (f"the {field_name}", getattr(old, field_name), getattr(self, field_name))
            for field_name in ("id", "threshold", "range")
        ]
        pairs.append(("the modelDigest", old.model_digest or "none", self.model_digest or "none"))
        for new in self.members:
            if new.name in old.names:
                previous = old.member(new.name)
                pairs.append((f"the public key of {new.name}", previous.public_key, new.public_key))
                pairs.append((f"the weight of {new.name}", previous.weight, new.weight))
            else:
                changes.append(
                    f"{new.name} was added with weight {new.weight} and key {new.public_key}"
                )
        return changes + [f"{what} changed from {a} to {b}" for what, a, b in pairs if a != b]
