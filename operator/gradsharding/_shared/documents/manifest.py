"""Parse a round's manifest, and the outcome that has the same fields if the round fails.

Anyone who can write to the bucket can change these documents, so they are validated here, once.
Afterwards a field that is present has its documented type, and a row has the fields that identify
it. Only the output and its parts are required: most other fields depend on the method or on the
release that wrote them. Whether the values are *true* is the job of ``verification``.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from gradsharding._shared.documents.keys import prefix_of
from gradsharding._shared.documents.shapes import (
    DocumentError,
    Shape,
    count,
    list_of,
    load,
    nullable,
    number,
    record,
    scalar,
    text,
)
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code

LEFT_OUT = ("rejected", "excluded", "surplus", "unchosen")
"""The lists of updates that a round did not aggregate."""

_YEAR_9999 = 253_370_764_800


class Part(NamedTuple):
    """The size and SHA-256 of one part of an output."""

    bytes: int
    sha256: str


class StoredObject(NamedTuple):
    """An object that a round read or wrote. The ETag is None if it was deleted meanwhile."""

    key: str
    etag: str | None
    bytes: int | None = None


class Contribution(NamedTuple):
    """A member's update in a round that takes late updates.

    It was trained for round ``origin``, has missed ``staleness`` successful rounds since, and was
    multiplied by ``discount``.
    """

    key: str
    etag: str | None
    member: str
    origin: int
    staleness: int
    discount: float


class LeftOutUpdate(NamedTuple):
    """An update that a round did not aggregate. ``status`` is one of ``LEFT_OUT``."""

    key: str
    etag: str | None
    status: str
    reason: str

    @property
    def code(self) -> RejectionCode:
        """The kind of ``reason``."""
        return rejection_code(self.reason)

    @property
    def unusable_etag(self) -> str | None:
        """The version that could not be used, if known.

        A deleted update has no ETag. An overwritten one has its replacement's, which is not at fault.
        """
        is_unusable = (
            self.status in ("rejected", "excluded") and self.code is not RejectionCode.OVERWRITTEN
        )
        return self.etag if is_unusable else None


class PlanRecord(NamedTuple):
    """The parts and shards of the last revision of a round."""

    revision: int
    shards: int
    parts: int
    part_bytes: int
    range_bytes: int
    prefetch: int
    is_streamed: bool


class Metric(NamedTuple):
    """The weighted mean of a metric, and the number of sites that reported it."""

    mean: float
    sites: int


class SecureRecord(NamedTuple):
    """The record of a round with secure aggregation.

    ``roster`` is the roster's document. ``absent`` maps a phase to the members that were expected
    in it and did not take part; it omits phases without any.
    """

    fingerprint: str
    threshold: int
    range: float
    round: int
    roster: Mapping[str, Any]
    absent: Mapping[str, list[str]]


@dataclass(frozen=True, slots=True)
class Manifest:
    """The record of a round. Its properties never raise, and are empty for a missing field.

    Attributes:
        document: The validated JSON, including the fields that this release does not know.
    """

    document: Mapping[str, Any] = field(repr=False)

    @staticmethod
    def from_json(body: bytes) -> Manifest:
        """Parse the manifest of any release. Raises DocumentError, which names the field."""
        document = _load(body, _MANIFEST)
        if not document["parts"]:
            raise DocumentError("is empty", "parts")
        for index, row in enumerate(document.get("files", ())):
            match row["parts"]:
                case [first, last] if 1 <= first <= last <= len(document["parts"]):
                    continue
            raise DocumentError("must be a first and a last part number", "files", index, "parts")
        return Manifest(document)

    @staticmethod
    def from_outcome(body: bytes) -> Manifest:
        """Parse the ``outcome.json`` of a revision. Raises DocumentError, which names the field."""
        return Manifest(parse_outcome(body))

    @property
    def outcome(self) -> str | None:
        """``Succeeded`` in a manifest; the verdict in the outcome of a revision."""
        return self.document.get("outcome")

    @property
    def reason(self) -> str | None:
        """The reason code of a failed round."""
        return self.document.get("reason")

    @property
    def message(self) -> str | None:
        """The explanation of ``reason``."""
        return self.document.get("message")

    @property
    def committed(self) -> float | None:
        """The commit time in Unix seconds."""
        return self.document.get("committed")

    @property
    def ended_at(self) -> float:
        """The time of the commit or failure in Unix seconds, or 0 if it was not recorded."""
        return float(self.document.get("committed", self.document.get("decided", 0)))

    @property
    def round(self) -> str | None:
        """The UID of the round."""
        return self.document.get("round")

    @property
    def spec_digest(self) -> str | None:
        """The digest of the spec that the round ran with."""
        return self.document.get("spec_digest")

    @property
    def plan_id(self) -> tuple[str | None, int, str] | None:
        """The round, revision and digest of the committed plan, as output headers name them."""
        plan = self.document.get("plan")
        return None if plan is None else (self.round, plan["revision"], plan["sha256"])

    @property
    def plan(self) -> PlanRecord | None:
        """The sizes of the plan, or None if the round failed without one."""
        plan = self.document.get("plan")
        if plan is None:
            return None
        return PlanRecord(
            revision=plan["revision"],
            shards=len(plan["shards"]),
            parts=plan["parts"],
            part_bytes=plan["part_bytes"],
            range_bytes=plan["range_bytes"],
            prefetch=plan["prefetch"],
            is_streamed=bool(plan.get("is_streamed")),
        )

    @property
    def release(self) -> str:
        """The version of the coordinator that wrote the record."""
        return self._nested("versions", "gradsharding") or ""

    @property
    def cost(self) -> dict[str, object]:
        """The items of the bill. Empty if the round's platform has no prices."""
        return dict(self.document.get("cost", {}))

    @property
    def output_etag(self) -> str | None:
        """The ETag of the model or its index, or None if it was deleted before the commit."""
        return self.output.etag

    @property
    def output(self) -> StoredObject:
        """The model or its index, with the size of all its files. The key is empty if unknown."""
        return _stored({"key": "", **self.document.get("output", {})})

    @property
    def parts(self) -> list[Part]:
        """The parts of the model, in order, across all of its files."""
        return [Part(row["bytes"], row["sha256"]) for row in self.document.get("parts", ())]

    @property
    def files(self) -> dict[str, list[Part]]:
        """The parts of each file of a split model, by key. Empty for a single file."""
        parts = self.parts
        rows = self.document.get("files", ())
        return {row["key"]: parts[row["parts"][0] - 1 : row["parts"][1]] for row in rows}

    @property
    def config(self) -> list[str]:
        """The names of the config files. Check that they are safe before using them as paths."""
        return list(self.document.get("config", ()))

    @property
    def participants(self) -> list[StoredObject]:
        """The aggregated updates."""
        return [_stored(row) for row in self.document.get("participants", ())]

    @property
    def weights(self) -> dict[str, int]:
        """The weight of each aggregated update after any cap, by key."""
        return {row["key"]: row.get("weight", 0) for row in self.document.get("participants", ())}

    @property
    def left_out(self) -> list[LeftOutUpdate]:
        """The other updates that the round found."""
        return [
            LeftOutUpdate(row["key"], row.get("etag"), status, row["reason"])
            for status in LEFT_OUT
            for row in self.document.get(status, ())
        ]

    @property
    def is_view(self) -> bool:
        """Whether it is a site's view, which lists no other site's update."""
        return "updates" in self.document

    @property
    def update_count(self) -> int:
        """The number of updates that the round found. A site's view lists only its own."""
        return int(self.document.get("updates", len(self.participants) + len(self.left_out)))

    @property
    def members(self) -> list[str]:
        """The names of the members when collection ended. Empty if anyone's update counted."""
        return list(self.document.get("members", ()))

    @property
    def absent(self) -> list[str]:
        """The members without any update. One whose update was rejected is not absent."""
        return list(self.document.get("absent", ()))

    @property
    def secure(self) -> SecureRecord | None:
        """The record of secure aggregation, if the round used it."""
        row = self.document.get("secure")
        return None if row is None else SecureRecord(*(row[name] for name in SecureRecord._fields))

    @property
    def contributions(self) -> list[Contribution]:
        """The aggregated updates, fresh and late. Empty if the round takes no late updates."""
        return [
            Contribution(row["key"], row.get("etag"), *(row[name] for name in _LATENESS))
            for row in self.document.get("participants", ())
            if row.keys() >= _LATENESS.keys()
        ]

    @property
    def prefixes(self) -> tuple[str, ...]:
        """The prefixes that the round read, oldest first. Empty if it takes no late updates."""
        return tuple(self.document.get("prefixes", ()))

    @property
    def used_members(self) -> set[str]:
        """The members whose update a committed round with late updates used."""
        return {
            contribution.member
            for contribution in self.contributions
            if self.outcome == "Succeeded"
        }

    def prefix_of(self, key: str, own: str) -> str:
        """Return the prefix of an update's key: an earlier round's if it is late, else ``own``."""
        return prefix_of(key, self.prefixes, own)

    def reasons(self, status: str) -> dict[str, str]:
        """Return the reason for each update in one of ``LEFT_OUT``, by key."""
        return {row["key"]: row["reason"] for row in self.document.get(status, ())}

    @property
    def attempts(self) -> list[Mapping[str, Any]]:
        """The rows of the invocations, each with its kernels if known."""
        rows = self.document.get("attempts", ())
        if (kernels := self.document.get("attempt_kernels")) is None:
            return list(rows)
        return [{**row, "kernels": name} for row, name in zip(rows, kernels, strict=True)]

    @property
    def base(self) -> StoredObject | None:
        """The model that the round started from."""
        return _stored(self.document["base"]) if "base" in self.document else None

    @property
    def state_before(self) -> dict[str, StoredObject]:
        """The state vectors that the round read, by name."""
        return {name: _stored(row) for name, row in self.document.get("state_before", {}).items()}

    @property
    def state(self) -> dict[str, StoredObject]:
        """The state vectors that the round wrote, by name."""
        return {row["name"]: _stored(row) for row in self.document.get("state", ())}

    @property
    def patch(self) -> StoredObject | None:
        """The patch that turns the base into the output."""
        return _stored(self.document["patch"]) if "patch" in self.document else None

    @property
    def patch_encoding(self) -> str | None:
        """The encoding of ``patch``."""
        return self._nested("patch", "encoding")

    @property
    def method(self) -> str | None:
        """The name of the aggregation method."""
        return self._nested("method", "name")

    @property
    def parameters(self) -> dict[str, Any]:
        """The hyperparameters of the method, named as in the spec. Custom has only ``custom``."""
        if self.custom is not None:
            return {"custom": self.custom}
        return dict(self._nested("method", "parameters") or {})

    @property
    def custom(self) -> Mapping[str, Any] | None:
        """The value of ``spec.aggregation.custom``, or None for a built-in method."""
        return self._nested("method", "custom")

    @property
    def content(self) -> str | None:
        """What the updates contained. Only rounds with a base model record it."""
        return self.document.get("content")

    @property
    def selection(self) -> dict[str, list[str]]:
        """The ``include`` and ``exclude`` patterns of ``spec.updates.tensors`` that were set."""
        return {name: row for name, row in self.document.get("tensors", {}).items() if row}

    @property
    def buffer_patterns(self) -> list[str] | None:
        """The value of ``spec.aggregation.buffers``."""
        return self._nested("buffers", "patterns")

    @property
    def statistics(self) -> list[str]:
        """The tensors that were treated as normalization statistics."""
        return self._nested("buffers", "tensors") or []

    @property
    def quantized(self) -> list[str]:
        """The quantized tensors, which were passed through."""
        return self._nested("quantized", "tensors") or []

    @property
    def max_weight_share(self) -> float | None:
        """The cap on one update's share of the total weight."""
        return self.document.get("max_weight_share")

    @property
    def max_norm(self) -> float | None:
        """The norm that updates were clipped to."""
        return self._nested("clipping", "maxNorm")

    @property
    def noise_multiplier(self) -> float | None:
        """The standard deviation of the noise, relative to the sensitivity."""
        return self._nested("noise", "multiplier")

    @property
    def freezes_integers(self) -> bool:
        """Whether a round with noise left the sites' integers and booleans out of its output."""
        return self.document.get("noise", {}).get("freezes_integers") is True

    @property
    def metrics(self) -> dict[str, Metric]:
        """The metrics that sites reported, by name."""
        rows = self.document.get("metrics", {})
        return {name: Metric(row["mean"], row["count"]) for name, row in rows.items()}

    @property
    def metric_means(self) -> dict[str, float]:
        """The weighted mean of each metric that clients reported."""
        return {name: float(row["mean"]) for name, row in self.document.get("metrics", {}).items()}

    def metric_weight(self, name: str) -> int:
        """Return the weight behind one of ``metric_means``.

        Manifests of earlier releases have only a count, so the smallest participants are assumed.
        """
        row = self.document["metrics"][name]
        return int(row["weight"]) if "weight" in row else sum(self._weights()[: row["count"]])

    @property
    def partial_coverage(self) -> dict[str, float]:
        """The share of the round's weight behind each metric that some participants omitted."""
        total = sum(self._weights())
        weights = {name: self.metric_weight(name) for name in self.metric_means}
        return {name: weight / total for name, weight in weights.items() if weight < total}

    @property
    def warnings(self) -> list[tuple[str, str]]:
        """The code and message of each warning."""
        return [(row["code"], row["message"]) for row in self.document.get("warnings", ())]

    @property
    def warned(self) -> dict[str, list[str]]:
        """The members that each warning concerns, by code. Releases before 0.12.0 omit this."""
        return {code: list(told) for code, told in self.document.get("warned", {}).items()}

    def _nested(self, section: str, name: str) -> Any | None:
        return (self.document.get(section) or {}).get(name)

    def _weights(self) -> list[int]:
        """Return the participants' weights before any cap, smallest first."""
        rows = self.document.get("participants", ())
        return sorted(row.get("own_weight", row.get("weight", 0)) for row in rows)


def parse_outcome(body: bytes) -> dict[str, Any]:
    """Validate the JSON of an outcome. Raises DocumentError."""
    return _load(body, _OUTCOME)


def _load(body: bytes, shape: Shape) -> dict[str, Any]:
    document = load(body, shape)
    kernels = document.get("attempt_kernels")
    if kernels is not None and len(kernels) != len(document.get("attempts", ())):
        raise DocumentError("must have one entry for each attempt", "attempt_kernels")
    return document


def _stored(row: Mapping[str, Any]) -> StoredObject:
    return StoredObject(row["key"], row.get("etag"), row.get("bytes"))


def _matches(pattern: str, value: object) -> bool:
    return isinstance(value, str) and re.fullmatch(pattern, value) is not None


# Keys go into URLs, and ETags into headers. JSON can spell lone surrogates, but UTF-8 cannot.
_key = scalar("an object key", lambda value: _matches(r"[^\ud800-\udfff]+", value))
_token = scalar("printable ASCII text", lambda value: _matches("[ -~]*", value))
_etag = nullable(_token)
_time = scalar("a Unix time", lambda value: type(value) in (int, float) and 0 <= value < _YEAR_9999)
_strings = list_of(text)

_VERSION = {"etag": _etag, "version_id": nullable(_token), "bytes": count}
_OBJECT = record({"key": _key}, _VERSION)
_LATENESS = {"member": text, "origin": count, "staleness": count, "discount": number}
_UPDATE = _VERSION | {
    **_LATENESS,
    "site": text,
    "files": list_of(_OBJECT),
    **dict.fromkeys(("weight", "own_weight"), count),
    **dict.fromkeys(("score", "norm", "factor"), number),
}
_ATTEMPT = record(
    {
        **dict.fromkeys(("outcome", "memory_cap"), text),
        **dict.fromkeys(("revision", "shard", "bytes_read", "peak_rss_bytes"), count),
        **dict.fromkeys(("started", "finished"), number),
    },
    {
        **dict.fromkeys(("first_part", "last_part", "bytes_written", "retries", "gets"), count),
        **dict.fromkeys(("range_bytes", "prefetch", "billed_ms"), count),
        **dict.fromkeys(("detail", "platform", "request_id", "kernels"), text),
        "seconds": record(others=number),
    },
)
_PLAN = record(
    dict.fromkeys(("revision", "parts", "part_bytes", "range_bytes", "prefetch"), count)
    | {"sha256": text, "shards": list_of(list_of(count))}
)
_ROLE = record({"tensors": _strings}, {"patterns": nullable(_strings)})
_CUSTOM = record(
    dict.fromkeys(("file", "function", "sha256"), _token),
    {"needs": _strings, "parameters": record(), "round": count},
)
_SECURE = record(
    {"fingerprint": _token, "threshold": count, "range": number, "round": count}
    | {"roster": record(), "absent": record(others=_strings)}
)

WARNED = record(others=record(others=text))
_FIELDS = {
    **dict.fromkeys(("outcome", "round", "spec_digest", "content", "reason", "message"), text),
    **dict.fromkeys(("committed", "decided"), _time),
    **dict.fromkeys(("buffers", "quantized"), _ROLE),
    **dict.fromkeys(LEFT_OUT, list_of(record({"key": _key, "reason": text}, _UPDATE))),
    "participants": list_of(record({"key": _key}, _UPDATE)),
    **dict.fromkeys(("members", "absent", "prefixes"), _strings),
    "ignored": record(others=count),
    "method": record({"name": text, "parameters": record()}, {"custom": _CUSTOM}),
    "tensors": record(others=_strings),
    "max_weight_share": number,
    "clipping": record({"maxNorm": number}),
    "noise": record({"multiplier": number, "sigma": number}),
    "secure": _SECURE,
    "base": _OBJECT,
    "state_before": record(others=_OBJECT),
    "copied": record({"tensors": count, "bytes": count}),
    "output": record({"etag": _etag}, {"key": _key, "bytes": count}),
    "parts": list_of(record({"bytes": count, "sha256": _token})),
    "files": list_of(record({"key": _key, "parts": list_of(count)}, _VERSION)),
    "state": list_of(record({"name": text, "key": _key}, _VERSION)),
    "patch": record({"key": _key}, _VERSION | {"encoding": text}),
    "config": _strings,
    "metrics": record(others=record({"mean": number, "count": count}, {"weight": count})),
    "warnings": list_of(record({"code": text, "message": text})),
    "warned": WARNED,
    "updates": count,
    "plan": nullable(_PLAN),
    "attempts": list_of(_ATTEMPT),
    "attempt_kernels": _strings,
    "cost": record(dict.fromkeys(("usd_x86_64", "usd_arm64", "gb_seconds"), number)),
    "versions": record(others=text),
}
_MANIFEST = record({name: _FIELDS[name] for name in ("output", "parts")}, _FIELDS)
_OUTCOME = record(
    {"outcome": text}, _FIELDS | {"revision": count, "drop": list_of(list_of(nullable(text)))}
)
