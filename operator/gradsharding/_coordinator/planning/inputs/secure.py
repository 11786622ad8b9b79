"""The unmasking parameters of a secure plan, and the location of the masked words."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from gradsharding._coordinator.planning.inputs.layout import Located, TensorLayout, merged_extents
from gradsharding.errors import UpdateError
from gradsharding.formats import TensorEntry, UpdateHeader
from gradsharding.formats.differences import difference
from gradsharding.formats.metadata.masked import MaskedKind, MaskedTensor, masked_tensors
from gradsharding_reducer.masks import Stream
from gradsharding_reducer.task import MaskedRange, has_state, spans_of


@dataclass(frozen=True, slots=True)
class SecurePlan:
    """The outcome of the protocol. Anyone can derive the streams from its published objects."""

    streams: tuple[Stream, ...]
    """The masks that remain in the survivors' sum, with their signs."""
    range: float
    total_weight: int
    """The roster's, which includes the members that dropped out."""
    absent: Mapping[str, tuple[str, ...]]
    """The members that were absent, by phase."""

    def to_json(self) -> dict[str, Any]:
        """Serialize it under its field names."""
        return asdict(self)

    @staticmethod
    def from_json(document: Mapping[str, Any]) -> SecurePlan:
        """Parse the result of ``to_json``. Raises LookupError, TypeError or ValueError."""
        streams = tuple(Stream(**row) for row in document["streams"])
        absent = {phase: tuple(names) for phase, names in dict(document["absent"]).items()}
        return SecurePlan(**{**document, "streams": streams, "absent": absent})


def masked_layout(layout: TensorLayout, buffers: Sequence[str] | None) -> TensorLayout:
    """Mark the base's statistics, and mark as copied every tensor that sites do not mask."""
    masked = masked_tensors(layout.tensors, lambda name: name not in layout.copied, buffers)
    copied = frozenset(tensor.name for tensor in layout.tensors) - {
        tensor.name for tensor in masked
    }
    statistics = frozenset(tensor.name for tensor in masked if tensor.kind is MaskedKind.STATISTIC)
    return replace(layout, copied=copied, statistics=statistics)


def masked_of(layout: TensorLayout) -> dict[str, MaskedTensor]:
    """Return the tensors that ``masked_layout`` kept, by name and in the order of their indexes."""
    found = {}
    for name, dtype, shape, _, _ in sorted(layout.combined):
        kind = MaskedKind.STATISTIC if name in layout.statistics else MaskedKind.DELTA
        found[name] = MaskedTensor(
            name, kind if has_state(dtype) else MaskedKind.INTEGER, dtype, shape
        )
    return found


def masked_ranges(layout: TensorLayout) -> tuple[MaskedRange, ...]:
    """Return the index and canonical range of each masked tensor with data, in canonical order."""
    indexes = {name: index for index, name in enumerate(masked_of(layout))}
    filled = (tensor for tensor in layout.combined if tensor.start < tensor.end)
    return tuple(MaskedRange(indexes[tensor.name], tensor.start, tensor.end) for tensor in filled)


def assumed_header(layout: TensorLayout) -> UpdateHeader:
    """Predict the header of a site's masked file, which holds its tensors in index order."""
    words = TensorLayout.of(
        (tensor.name, tensor.word, tensor.shape) for tensor in masked_of(layout).values()
    )
    return UpdateHeader(0, tuple(TensorEntry(*tensor) for tensor in words.tensors), {})


def locate_words(layout: TensorLayout, header: UpdateHeader) -> Located:
    """Locate a masked file's words, as ``locate`` does. Raises UpdateError if its tensors differ."""
    masked = masked_of(layout)
    expected = ((tensor.name, tensor.word, tensor.shape) for tensor in masked.values())
    if reason := difference((tensor[:3] for tensor in header.tensors), expected):
        raise UpdateError(reason)
    found = {tensor.name: tensor for tensor in header.tensors}
    spans = spans_of(
        (tensor.dtype, tensor.start, tensor.end, masked[tensor.name].word)
        for tensor in layout.combined
    )
    return Located(merged_extents(layout, found, is_encoded=True), spans)
