"""Parse the evaluation that a site writes, and the record of all evaluations of one model.

A model is numbered by the round that produced it, and the initial model by ``firstRound - 1``.
Everything is in the pointer's bucket::

    <pointer key>.evaluations/<model>/<member>.json   written by the site, and untrusted
    <pointer key>.evaluations/<model>.json            opened, then frozen once, by the runner
"""

import json
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from fractions import Fraction
from functools import partial
from typing import Any, NamedTuple, Protocol

from gradsharding._shared.documents.metric_names import MAX_SCORES, NAME_RULE, is_valid_name
from gradsharding._shared.documents.shapes import (
    DocumentError,
    Shape,
    list_of,
    load,
    nullable,
    number,
    record,
    scalar,
    text,
)
from gradsharding.errors import ObjectGone, StoreRefused
from gradsharding.errors.reason.rejection_code import OTHER_MODEL, RejectionCode, rejection_code

VERSION = 1
SUFFIX = ".evaluations/"
MAX_BYTES = 64 << 10
"""Maximum size of a site's evaluation. A larger object is never read."""

_MAX_LISTED = 100_000
_MORE_METRICS = "more_metrics"
"""Releases 0.6.0 to 0.11.0 stored names with spaces or punctuation here."""


class ReadableBucket(Protocol):
    """The methods of ``store.Bucket`` that the readers use."""

    def list(self, prefix: str, limit: int | None = None) -> Iterable[Any]:
        """List objects, each with ``key``, ``size`` and ``etag``."""

    def read(self, key: str, start: int, length: int, etag: str) -> bytes:
        """Read a range of the object with this ETag. Raises ObjectGone."""

    def get(self, key: str) -> bytes | None:
        """Read a small object, if it exists."""


def evaluation_prefix(pointer_key: str, model: int) -> str:
    """Return the prefix under which sites write their evaluations of a model."""
    return f"{pointer_key}{SUFFIX}{model}/"


def evaluated_model(prefix: str) -> int:
    """Return the number of the model that an ``evaluation_prefix`` is for."""
    return int(prefix.rpartition(SUFFIX)[2].removesuffix("/"))


def evaluation_key(prefix: str, member: str) -> str:
    """Return the key of a member's evaluation, given ``Pointer.evaluation``."""
    return f"{prefix}{member}.json"


def record_key(pointer_key: str, model: int) -> str:
    """Return the key of a model's record, which no site can write."""
    return f"{pointer_key}{SUFFIX}{model}.json"


class ModelId(NamedTuple):
    """The model that was scored."""

    key: str
    etag: str


@dataclass(frozen=True, slots=True)
class Evaluation:
    """One site's scores of a model. ``num_examples`` weights them in the mean.

    A score may be infinite or NaN. JSON has no such numbers, so they are stored as text, apart.
    """

    model: ModelId
    metrics: Mapping[str, float]
    num_examples: int | None = None

    def to_json(self) -> bytes:
        """Serialize the object that a site uploads."""
        return _dump({"model": self.model._asdict(), **_row(self)})

    @staticmethod
    def from_json(body: bytes, best_metric: str | None = None) -> Evaluation:
        """Parse untrusted bytes. Raises DocumentError, which names the field.

        Of too many metrics that include ``best_metric``, that one and the first others are kept.
        """
        if len(body) > MAX_BYTES:
            raise DocumentError(_TOO_LARGE)
        metrics = partial(_metrics, best_metric=best_metric)
        optional = _OPTIONAL | {_MORE_METRICS: metrics}
        document = load(body, record(_HEAD | {"metrics": metrics}, optional, _ignored))
        reported = _evaluation(_model(document), document)
        names = sorted(reported.metrics, key=lambda name: name != best_metric)[:MAX_SCORES]
        return replace(reported, metrics={name: reported.metrics[name] for name in names})


class Score(NamedTuple):
    """One site's ``value`` of a metric, and its ``weight`` in the mean."""

    value: float
    weight: int


def weighted_mean(scores: Collection[Score]) -> Fraction:
    """Average at least one score. The result is exact, so the sum cannot overflow."""
    total = sum((score.weight * Fraction(score.value) for score in scores), Fraction())
    return total / sum(score.weight for score in scores)


class MetricSummary(NamedTuple):
    """The weighted ``mean`` of a metric, the ``weight`` behind it, and its ``values`` by member."""

    mean: float
    weight: int
    values: dict[str, float]


@dataclass(frozen=True, slots=True)
class ModelEvaluations:
    """The evaluations of one model. Times are in Unix seconds.

    Attributes:
        number: The model's number.
        model: The model's key and ETag.
        opened: When the model was offered for evaluation.
        members: The members at that time or, once frozen, when it was frozen.
        frozen: When the results became final, or None while more may arrive.
        sites: The valid evaluations, by member.
        invalid: What is wrong with each of the other objects, by member.
        unranked: The ``members`` that score beside evaluators, so that their scores rank no model.
    """

    number: int
    model: ModelId
    opened: float
    members: tuple[str, ...]
    frozen: float | None = None
    sites: Mapping[str, Evaluation] = field(default_factory=dict)
    invalid: Mapping[str, str] = field(default_factory=dict)
    unranked: tuple[str, ...] = ()

    def ranked(self) -> ModelEvaluations:
        """Leave out the members whose scores rank no model."""
        unranked = set(self.unranked)
        members = tuple(name for name in self.members if name not in unranked)
        sites = {name: site for name, site in self.sites.items() if name not in unranked}
        return replace(self, members=members, sites=sites, unranked=())

    @property
    def missing(self) -> tuple[str, ...]:
        """The members that have not reported on this model, even invalidly."""
        silent = (name for name in self.members if name not in self.sites)
        faults = self.faults
        return tuple(name for name in silent if name not in faults)

    @property
    def faults(self) -> dict[str, str]:
        """The entries of ``invalid``, except the evaluations that an earlier run left behind."""
        return {
            name: why
            for name, why in self.invalid.items()
            if rejection_code(why) is not RejectionCode.OTHER_MODEL
        }

    @property
    def metric_names(self) -> list[str]:
        """The names that any site reported, sorted."""
        return sorted({name for evaluation in self.sites.values() for name in evaluation.metrics})

    def summary(self, metric: str) -> MetricSummary | None:
        """Average a metric's finite values exactly, or return None if there is none."""
        scores = self.scores(metric)
        if not scores:
            return None
        weight = sum(score.weight for score in scores.values())
        values = {name: score.value for name, score in scores.items()}
        return MetricSummary(float(weighted_mean(scores.values())), weight, values)

    def scores(self, metric: str) -> dict[str, Score]:
        """Return the value and weight of each site that has a finite value of a metric.

        A site without ``num_examples`` weighs as much as the average site that has it.
        """
        sites = {
            name: site
            for name, site in self.sites.items()
            if math.isfinite(site.metrics.get(metric, math.nan))
        }
        given = [site.num_examples for site in sites.values() if site.num_examples]
        default = sum(given) // len(given) if given else 1
        return {
            name: Score(site.metrics[metric], site.num_examples or default)
            for name, site in sites.items()
        }

    def not_finite(self, metric: str) -> dict[str, float]:
        """Return the values of a metric that are infinite or NaN, by site."""
        values = {name: site.metrics.get(metric, 0.0) for name, site in self.sites.items()}
        return {name: value for name, value in values.items() if not math.isfinite(value)}

    def to_json(self) -> bytes:
        """Serialize the record."""
        sites = {name: _row(evaluation) for name, evaluation in self.sites.items()}
        own = asdict(replace(self, sites={}, invalid=dict(self.invalid)))
        if not self.unranked:
            del own["unranked"]
        return _dump({**own, "model": self.model._asdict(), "sites": sites})

    @staticmethod
    def from_json(body: bytes) -> ModelEvaluations:
        """Parse a record. Raises DocumentError, which names the field."""
        document = load(body, _RECORD)
        model = _model(document)
        return ModelEvaluations(
            document["number"],
            model,
            document["opened"],
            tuple(document["members"]),
            document["frozen"],
            {name: _evaluation(model, row) for name, row in document["sites"].items()},
            document["invalid"],
            tuple(document.get("unranked", ())),
        )


def read_record(bucket: ReadableBucket, pointer_key: str, model: int) -> ModelEvaluations | None:
    """Read a model's record alone. Returns None if it is missing or damaged. Raises StoreError."""
    try:
        found = ModelEvaluations.from_json(bucket.get(record_key(pointer_key, model)) or b"")
    except DocumentError:
        return None
    return found if found.number == model else None


def with_arrivals(
    bucket: ReadableBucket,
    pointer_key: str,
    opened: ModelEvaluations,
    known: dict[tuple[str, str], Evaluation | str],
    map_all: Callable[[Callable[[Any], None], list[Any]], Iterable[None]] = map,
    best_metric: str | None = None,
) -> ModelEvaluations:
    """Add the objects of its members to an open record. Raises StoreError.

    ``known`` caches the objects by key and ETag between calls, and ``map_all`` may use threads.
    """
    prefix = evaluation_prefix(pointer_key, opened.number)
    names = {evaluation_key(prefix, name): name for name in opened.members}
    listed = [info for info in bucket.list(prefix, _MAX_LISTED) if info.key in names]

    def read(info: Any) -> None:
        try:
            if info.size > MAX_BYTES:
                raise DocumentError(_TOO_LARGE)
            body = bucket.read(info.key, 0, info.size, info.etag) if info.size else b""
            evaluation = Evaluation.from_json(body, best_metric)
            known[info.key, info.etag] = (
                evaluation if evaluation.model == opened.model else OTHER_MODEL
            )
        except DocumentError as error:
            known[info.key, info.etag] = str(error)
        except StoreRefused:  # a site can choose an encryption key that others cannot use
            known[info.key, info.etag] = "the store refuses to return it"
        except ObjectGone:
            pass  # the next listing finds its replacement

    list(map_all(read, [info for info in listed if (info.key, info.etag) not in known]))
    found = {names[info.key]: known.get((info.key, info.etag)) for info in listed}
    return replace(
        opened,
        sites={name: result for name, result in found.items() if isinstance(result, Evaluation)},
        invalid={name: result for name, result in found.items() if isinstance(result, str)},
    )


def _dump(document: dict[str, Any]) -> bytes:
    return json.dumps({"version": VERSION, **document}, sort_keys=True, allow_nan=False).encode()


def _model(document: dict[str, Any]) -> ModelId:
    return ModelId(document["model"]["key"], document["model"]["etag"])


def _row(evaluation: Evaluation) -> dict[str, Any]:
    metrics = evaluation.metrics
    finite = {name: value for name, value in metrics.items() if math.isfinite(value)}
    others = {name: str(value) for name, value in metrics.items() if name not in finite}
    row = {"metrics": finite, "num_examples": evaluation.num_examples}
    return {**row, "not_finite": others} if others else row


def _evaluation(model: ModelId, row: dict[str, Any]) -> Evaluation:
    reported = row["metrics"] | row.get(_MORE_METRICS, {}) | row.get("not_finite", {})
    metrics = {name: float(value) for name, value in reported.items()}
    return Evaluation(model, metrics, row.get("num_examples"))


def _not_finite(value: Any) -> None:
    _metrics(value, each=scalar("inf, -inf or nan", ("inf", "-inf", "nan").__contains__))


def _metrics(value: Any, best_metric: str | None = None, each: Shape = number) -> None:
    # The names are checked first, so that no message quotes long or unprintable text.
    if isinstance(value, dict):
        has_too_many = len(value) > MAX_SCORES and best_metric not in value
        if has_too_many or not all(map(is_valid_name, value)):
            raise DocumentError(f"must have at most {MAX_SCORES} names of {NAME_RULE}")
    record(others=each)(value)


def _ignored(_value: Any) -> None:
    """Accept an unknown field, which is never copied."""


_TOO_LARGE = f"is larger than {MAX_BYTES} bytes"
_positive = scalar("a positive integer", lambda value: type(value) is int and 0 < value < 2**63)
_HEAD = {
    "version": scalar(str(VERSION), lambda value: type(value) is int and value == VERSION),
    "model": record({"key": text, "etag": text}, others=_ignored),
}
_OPTIONAL = {"num_examples": nullable(_positive), "not_finite": _not_finite}
_RECORD = record(
    _HEAD
    | {
        "number": scalar("an integer", lambda value: type(value) is int),  # -1 if firstRound is 0
        "opened": number,
        "frozen": nullable(number),
        "members": list_of(text),
        "sites": record(
            others=record({"metrics": _metrics}, _OPTIONAL | {_MORE_METRICS: _metrics})
        ),
        "invalid": record(others=text),
    },
    {"unranked": list_of(text)},
)
