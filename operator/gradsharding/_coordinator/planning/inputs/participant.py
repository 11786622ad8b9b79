"""The updates that participate in a round, and the objects that contain them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from gradsharding.api.shares import exact_fraction, min_participants
from gradsharding_reducer.task import Extent, Span


class UpdateObject(NamedTuple):
    """One object of an update, pinned by its ETag and, in a versioned bucket, its version."""

    key: str
    etag: str
    version_id: str | None = None


@dataclass(frozen=True, slots=True)
class Participant:
    """An update pinned by ETag and, in a versioned bucket, version, with its weight and extents.

    A multi-file update has the key of its index, and a digest of all its ETags as ``etag``.
    """

    key: str
    etag: str
    version_id: str | None
    weight: int
    extents: tuple[Extent, ...]
    own_weight: int | None = None
    """The weight before ``maxWeightShare`` capped it, or None if it was not capped."""
    squared_norm: float | None = None
    """Squared norm of the delta, or of the difference from the base. None if not measured."""
    is_chosen: bool = True
    """Whether the method aggregates it, rather than discarding it as an outlier."""
    files: tuple[UpdateObject, ...] = ()
    metrics: tuple[tuple[str, float], ...] = ()
    """The names and values that its client reported, sorted by name."""
    spans: tuple[Span, ...] = ()
    """Its encodings, or none if it has the layout's dtypes. With any, extents use stored offsets."""
    dtypes: tuple[str, ...] = ()
    """Its logical dtypes in the layout's order. Empty if they are the layout's, or with a base."""
    origin: int | None = None
    """The round that it was trained for, or None if the round takes no late updates."""
    staleness: int = 0
    """The number of successful rounds since the model that it was trained from. 0 is fresh."""
    discount: float = 1.0
    """The factor for its staleness. It scales the delta, but not the weight in the divisor."""
    site: str | None = None
    """The name by which a user's function knows it. None for a built-in method."""

    @property
    def lateness(self) -> dict[str, Any]:
        """Its stored ``origin``, ``staleness`` and ``discount``, or nothing without late updates."""
        if self.origin is None:
            return {}
        return {"origin": self.origin, "staleness": self.staleness, "discount": self.discount}

    @property
    def objects(self) -> tuple[UpdateObject, ...]:
        """The update's objects, indexed by ``Extent.object``."""
        return self.files or (UpdateObject(self.key, self.etag, self.version_id),)

    @property
    def encoded_bytes(self) -> int | None:
        """The stored size of its aggregated tensors, or None if it has the layout's dtypes."""
        return self.spans[-1].stored_end if self.spans else None

    def to_json(self, encoding: int | None = None, dtypes: int | None = None) -> dict[str, Any]:
        """Serialize the participant, given the indexes of its spans and dtypes in the stored plan."""
        row: dict[str, Any] = {
            "key": self.key,
            "etag": self.etag,
            "version_id": self.version_id,
            "weight": self.weight,
            "extents": [list(extent) for extent in self.extents],
        }
        if self.own_weight is not None:
            row["own_weight"] = self.own_weight
        if self.squared_norm is not None:
            row["squared_norm"] = self.squared_norm
        if not self.is_chosen:
            row["is_chosen"] = False
        if self.files:
            row["files"] = [list(file) for file in self.files]
        if self.metrics:
            row["metrics"] = [list(metric) for metric in self.metrics]
        if encoding is not None:
            row["encoding"] = encoding
        if dtypes is not None:
            row["dtypes"] = dtypes
        if self.site is not None:
            row["site"] = self.site
        return row | self.lateness

    @staticmethod
    def from_json(
        row: Mapping[str, Any],
        tables: Sequence[tuple[Span, ...]] = (),
        dtypes: Sequence[tuple[str, ...]] = (),
    ) -> Participant:
        """Parse a participant, from the plan's tables. Raises LookupError, TypeError or ValueError."""
        return Participant(
            row["key"],
            row["etag"],
            row["version_id"],
            row["weight"],
            tuple(Extent(*extent) for extent in row["extents"]),
            row.get("own_weight"),
            row.get("squared_norm"),
            row.get("is_chosen", True),
            tuple(UpdateObject(*file) for file in row.get("files", ())),
            tuple((name, float(value)) for name, value in row.get("metrics", ())),
            tables[row["encoding"]] if "encoding" in row else (),
            dtypes[row["dtypes"]] if "dtypes" in row else (),
            row.get("origin"),
            row.get("staleness", 0),
            row.get("discount", 1.0),
            row.get("site"),
        )


class ExcludedUpdate(NamedTuple):
    """An update that does not participate. ``etag`` is the inspected one, or None if deleted."""

    key: str
    etag: str | None
    reason: str


def capped(weights: Sequence[int], share: float) -> list[int] | None:
    """Cap the weights so that none exceeds ``share`` of their sum, or return None for too few.

    The k largest weights become c and the others are unchanged. c is the largest integer with
    ``c <= share * (k*c + rest)``, which is ``floor(share * rest / (1 - k*share))``, for the
    smallest k at which no other weight exceeds it. ``share`` is converted by ``exact_fraction``.
    The result does not depend on the order of the weights.
    """
    max_share = exact_fraction(share)
    if len(weights) < min_participants(share):
        return None
    ordered = sorted(weights, reverse=True)
    rest = sum(ordered)
    limit = ordered[0]
    for count, largest in enumerate(ordered):
        if largest <= max_share * (count * limit + rest):
            break
        rest -= largest
        limit = int(max_share * rest / (1 - (count + 1) * max_share))
    return [min(weight, limit) for weight in weights]
