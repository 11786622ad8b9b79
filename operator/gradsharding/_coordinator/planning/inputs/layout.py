"""Lay out the output's tensors and locate their bytes in each update.

Offsets are in bytes. *Canonical* offsets are relative to the start of the output's data section.
"""

import hashlib
from bisect import bisect_right
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from gradsharding.api.spec import RoundSpec
from gradsharding.errors import UpdateError
from gradsharding.formats import TensorEntry, UpdateHeader, quoted, tensor_roles
from gradsharding.formats.differences import difference
from gradsharding.formats.header import AdditionalFile, byte_length
from gradsharding.formats.metadata.loaders import (
    DIFFUSERS_ADAPTER,
    LOADER_KEYS,
    ORDER,
    TORCHAO_NAMES,
    loader_entries,
    torchao_keys,
)
from gradsharding.formats.metadata.num_examples import NUM_EXAMPLES
from gradsharding.formats.model_config import diffusers_meaning, encoded
from gradsharding.formats.safetensors import PYTORCH
from gradsharding.formats.selection import TensorPatterns
from gradsharding_reducer.task import (
    DTYPES,
    WEIGHTS,
    ContractError,
    Extent,
    Run,
    Span,
    canonical_json,
    has_state,
    spans_of,
)

# The marks of tensors in a stored layout. A tensor has at most one.
COPIED = "copied"
STATISTIC = "statistic"
QUANTIZED = "quantized"

METADATA_BYTES = 64 * 1024
"""Maximum bytes of JSON that the clients' ``__metadata__`` may add to the output's header."""

RESERVED_PREFIX = "gradsharding."
"""Prefix of the metadata keys that are reserved for the round."""

OVERSIZED_CONFIG = RESERVED_PREFIX + "oversized_config"
"""Takes the place of an adapter config that ``passthrough`` drops, so that the round can warn."""

DROPPED = RESERVED_PREFIX + "dropped."
"""Precedes the key of an entry that did not fit. The value is a digest, on which updates can agree."""

_MAX_DROPPED = 8
_MAX_REPEATED = 512
_LEAST_ENTRY_BYTES = 32


class Tensor(NamedTuple):
    """One tensor of the output: canonical bytes ``[start, end)``."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    start: int
    end: int


@dataclass(frozen=True)
class TensorLayout:
    """The output's tensors in data order, without gaps. It may have no tensors or no data."""

    tensors: tuple[Tensor, ...]
    copied: frozenset[str] = frozenset()
    """Names of the tensors that are copied from the base and not required in updates."""
    statistics: frozenset[str] = frozenset()
    """Names of the aggregated floating-point tensors that are normalization statistics."""
    quantized: frozenset[str] = frozenset()
    """Names of the tensors that are only compared: quantized weights, their state, and identifiers."""

    @staticmethod
    def of(kinds: Iterable[tuple[str, str, tuple[int, ...]]]) -> TensorLayout:
        """Lay out ``(name, dtype, shape)`` in order. Raises UpdateError for an invalid shape."""
        tensors = []
        end = 0
        for name, dtype, shape in kinds:
            start = end
            end = end + byte_length(dtype, shape, name)
            tensors.append(Tensor(name, dtype, shape, start, end))
        return TensorLayout(tuple(tensors))

    def taking(self, selection: Selection | None) -> TensorLayout:
        """Return this layout with all unselected tensors marked as copied from the base."""
        if selection is None:
            return self
        others = (tensor.name for tensor in self.tensors if not selection.takes(tensor.name))
        return TensorLayout(self.tensors, frozenset(others))

    def with_roles(self, buffers: Sequence[str] | None, content: str) -> TensorLayout:
        """Mark statistics and quantized tensors, given the spec's ``buffers`` and ``content``."""
        packed = tensor_roles.quantized(tensor[:3] for tensor in self.tensors) - self.copied
        # Scales of codes that are copied from the base can be trained. Deltas are ambiguous,
        # because they hold scales as plain values if their file also has the codes.
        if content == WEIGHTS and all(
            tensor_roles.is_scale(tensor.name) and has_state(tensor.dtype)
            for tensor in self.combined
            if tensor.name in packed
        ):
            packed = frozenset()
        named = tensor_roles.statistics((tensor.name for tensor in self.tensors), buffers)
        floats = {tensor.name for tensor in self.combined if has_state(tensor.dtype)}
        return replace(self, statistics=(named & floats) - packed, quantized=packed)

    def with_identifiers(self) -> TensorLayout:
        """Mark the tensors of labels and indices, which must be equal as quantized ones must."""
        names = {
            tensor.name
            for tensor in self.combined
            if tensor_roles.is_identifier(tensor.name, tensor.dtype)
        }
        return replace(self, quantized=self.quantized | names)

    @property
    def whole(self) -> TensorLayout:
        """The layout of the base, in which no tensor is marked as copied."""
        return TensorLayout(self.tensors)

    @cached_property
    def combined(self) -> tuple[Tensor, ...]:
        """The tensors that every update must contain."""
        return tuple(tensor for tensor in self.tensors if tensor.name not in self.copied)

    @property
    def bytes_copied(self) -> int:
        """Bytes of the data section that are copied from the base."""
        return self.size - self.bytes_combined

    @property
    def bytes_combined(self) -> int:
        """Bytes of the data section that are aggregated from updates."""
        return sum(run.end - run.start for run in self.runs)

    @cached_property
    def size(self) -> int:
        """Size of the data section, in bytes."""
        return self.tensors[-1].end if self.tensors else 0

    @cached_property
    def runs(self) -> tuple[Run, ...]:
        """The runs of adjacent aggregated tensors with the same dtype.

        An empty tensor neither forms a run nor splits one.
        """
        return _runs(self.combined)

    @property
    def copied_runs(self) -> tuple[Run, ...]:
        """The runs of the copied tensors."""
        return _runs(tensor for tensor in self.tensors if tensor.name in self.copied)

    def tensor_at(self, offset: int) -> Tensor:
        """Return the tensor at a canonical offset. Raises ValueError outside the data section."""
        if not 0 <= offset < self.size:
            raise ValueError(f"byte {offset} is outside the data section of {self.size} bytes")
        return self._filled[bisect_right(self._filled, offset, key=lambda tensor: tensor.start) - 1]

    @cached_property
    def _filled(self) -> tuple[Tensor, ...]:
        return tuple(tensor for tensor in self.tensors if tensor.end > tensor.start)

    def to_json(self) -> list[list[Any]]:
        """Serialize each tensor as ``[name, dtype, shape]``, followed by its mark if it has one."""
        marks = (
            dict.fromkeys(self.statistics, STATISTIC)
            | dict.fromkeys(self.quantized, QUANTIZED)
            | dict.fromkeys(self.copied, COPIED)
        )
        return [
            [name, dtype, list(shape), *([marks[name]] if name in marks else [])]
            for name, dtype, shape, _, _ in self.tensors
        ]

    @property
    def read_back(self) -> TensorLayout:
        """This layout in the order a reader parses it: empty tensors at one offset sort by name."""
        tensors = sorted(self.tensors, key=lambda tensor: (tensor.start, tensor.end, tensor.name))
        return replace(self, tensors=tuple(tensors))

    @staticmethod
    def from_json(document: Any) -> TensorLayout:
        """Parse the result of ``to_json``. Raises ContractError."""
        kinds: list[tuple[str, str, tuple[int, ...]]] = []
        marked: dict[str, set[str]] = {COPIED: set(), STATISTIC: set(), QUANTIZED: set()}
        for row in document if isinstance(document, list) else [document]:
            match row:
                case [str(name), str(dtype), list(shape), *more] if dtype in DTYPES and more in (
                    [],
                    [COPIED],
                    [STATISTIC],
                    [QUANTIZED],
                ):
                    kinds.append((name, dtype, tuple(shape)))
                    if more:
                        marked[more[0]].add(name)
                case _:
                    raise ContractError(
                        "invalid layout: expected a list of [name, dtype, [dimension, …]] "
                        "with supported dtypes"
                    )
        try:
            return TensorLayout(TensorLayout.of(kinds).tensors, *map(frozenset, marked.values()))
        except UpdateError as error:
            raise ContractError(f"invalid layout: {error}") from None


def _runs(tensors: Iterable[Tensor]) -> tuple[Run, ...]:
    runs: list[Run] = []
    for _, dtype, _, start, end in tensors:
        if start == end:
            continue
        if runs and runs[-1].dtype == dtype and runs[-1].end == start:
            runs[-1] = runs[-1]._replace(end=end)
        else:
            runs.append(Run(dtype, start, end))
    return tuple(runs)


def extents(layout: TensorLayout, header: UpdateHeader) -> tuple[Extent, ...]:
    """Locate the aggregated canonical bytes in an update.

    If the update has the layout's order and nothing is copied, there is one extent per file.
    Raises UpdateError, describing the difference, if its tensors do not match the layout.
    """
    return placed(pieces(layout, header.tensors), header)


def placed(relative: tuple[Extent, ...], header: UpdateHeader) -> tuple[Extent, ...]:
    """Convert offsets in an update's data to offsets in the files that contain them."""
    if not header.further:
        start = header.data_start
        return tuple(extent._replace(offset=extent.offset + start) for extent in relative)
    files = (AdditionalFile(0, header.data_start), *header.further)
    found: list[Extent] = []
    for start, length, _, offset in relative:
        at = offset
        end = offset + length
        number = bisect_right(files, at, key=lambda file: file.start) - 1
        while at < end:
            stop = min(end, files[number + 1].start) if number + 1 < len(files) else end
            if at < stop:
                within = files[number].data_start + at - files[number].start
                found.append(Extent(start + at - offset, stop - at, number, within))
            at = stop
            number = number + 1
    return tuple(found)


def pieces(layout: TensorLayout, tensors: Sequence[TensorEntry]) -> tuple[Extent, ...]:
    """Return the ``extents`` with offsets relative to the start of the update's data."""
    found = {tensor.name: tensor for tensor in tensors}
    if not _is_exact(layout, found):
        reason = difference(
            (tensor[:3] for tensor in tensors), (tensor[:3] for tensor in layout.combined)
        )
        assert reason is not None  # it compares the same names, dtypes and shapes
        raise UpdateError(reason)
    return merged_extents(layout, found)


def _is_exact(layout: TensorLayout, found: Mapping[str, TensorEntry]) -> bool:
    """Check that an update has just the aggregated tensors, with the layout's dtypes and shapes."""
    return len(found) == len(layout.combined) and all(
        (own := found.get(tensor.name)) is not None and own[:3] == tensor[:3]
        for tensor in layout.combined
    )


def merged_extents(
    layout: TensorLayout, found: Mapping[str, TensorEntry], is_encoded: bool = False
) -> tuple[Extent, ...]:
    """Join the tensors that are adjacent both in the update and in the output."""
    merged: list[Extent] = []
    stored = 0
    for tensor in layout.combined:
        own = found[tensor.name]
        start = stored if is_encoded else tensor.start
        length = own.end - own.start
        stored += length
        last = merged[-1] if merged else None
        if last and (last.start + last.length, last.offset + last.length) == (start, own.start):
            merged[-1] = last._replace(length=last.length + length)
        elif length:
            merged.append(Extent(start, length, 0, own.start))
    return tuple(merged)


def passthrough(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the entries of a client's ``__metadata__`` that may reach the output.

    The weight and reserved keys are dropped. The rest are kept if they fit within
    ``METADATA_BYTES``: first those that loaders need, and then in key order.
    """
    allowed = [
        key for key in metadata if not key.startswith(RESERVED_PREFIX) and key != NUM_EXAMPLES
    ]
    allowed.sort(key=lambda key: (key not in LOADER_KEYS, key))
    allowed += [key for key in metadata if key.startswith(DROPPED)]
    kept = _within_limit({key: metadata[key] for key in allowed})
    if OVERSIZED_CONFIG in metadata or DIFFUSERS_ADAPTER in metadata.keys() - kept.keys():
        kept[OVERSIZED_CONFIG] = ""
    return kept


def merge_metadata(
    headers: Sequence[UpdateHeader],
    starting: Mapping[str, str] | None = None,
    names: Container[str] = (),
    keeps_description: bool = False,
) -> dict[str, str]:
    """Merge the clients' ``passthrough`` metadata, for a model with these tensor ``names``.

    An entry is kept if it has no conflict, and a majority of at least two has it. One site's own
    entry may describe its data, as kohya's ``ss_tag_frequency`` does. Entries that loaders need
    require no majority, nor do those that the ``starting`` model has already published. With
    ``keeps_description``, neither do ``config`` and ``modelspec.*``, which describe the model.

    One of ``LOADER_KEYS`` gets its most common value despite a conflict, since equal settings have
    many spellings. A client that lacks a loader's entry of the starting model votes for it.

    If the result would exceed ``METADATA_BYTES``, those entries and then the most common keys take
    precedence, so that one client cannot crowd out what the others share. It is sorted by key.
    """
    published = starting or {}
    inherited = loader_entries(published, names)
    votes: dict[str, Counter[str]] = {}
    for header in headers:
        for key, value in (inherited | passthrough(header.metadata)).items():
            votes.setdefault(key, Counter())[value] += 1
    agreed = [key for key in votes if len(votes[key]) == 1 or key in LOADER_KEYS]
    agreed.sort(key=lambda key: (-votes[key].total(), key not in LOADER_KEYS, key))
    elected = {key: _most_common(key, votes[key], inherited.get(key)) for key in agreed}
    needed = {*loader_entries(elected, names), *torchao_keys(elected), *PYTORCH, OVERSIZED_CONFIG}
    needed.discard(ORDER)  # or one site could reorder the weights that the others get
    if keeps_description:
        needed.update(key for key in elected if key == "config" or key.startswith("modelspec."))
    min_votes = max(2, len(headers) // 2 + 1)
    kept = {
        key: value
        for key, value in elected.items()
        if votes[key].total() >= min_votes or key in needed or published.get(key) == value
    }
    return dict(sorted(_within_limit(inherited | kept).items()))


def _most_common(key: str, votes: Counter[str], inherited: str | None) -> str:
    """Count all spellings of one adapter config together. The inherited value wins a tie."""
    meanings = {value: encoded(diffusers_meaning({key: value})) for value in votes}
    support = Counter(meanings[value] for value in votes.elements())
    return max(
        votes, key=lambda value: (support[meanings[value]], votes[value], value == inherited)
    )


def _within_limit(metadata: Mapping[str, str]) -> dict[str, str]:
    """Keep the entries, in the given order, that fit within ``METADATA_BYTES`` as JSON.

    The first few others leave a ``DROPPED`` mark. torchao repeats a few short values for hundreds
    of tensors, so those count, and are held in memory, only once.
    """
    kept: dict[str, str] = {}
    dropped: dict[str, str] = {}
    repeatable: dict[str, str] = {}
    room = METADATA_BYTES
    for key, value in metadata.items():
        length = len(canonical_json({key: "" if value in repeatable else value}))
        if value in repeatable:
            length = max(length, _LEAST_ENTRY_BYTES)  # which bounds the header of the output
        if key.startswith(DROPPED):
            dropped[key[:200]] = value[:64]
        elif length <= room:
            kept[key] = repeatable.get(value, value)
            room -= length
            if TORCHAO_NAMES in metadata and len(value) <= _MAX_REPEATED and value.isascii():
                repeatable.setdefault(value, value)
        elif key != DIFFUSERS_ADAPTER:  # which has a mark of its own
            dropped[f"{DROPPED}{key}"[:200]] = hashlib.sha256(canonical_json(value)).hexdigest()
    return kept | dict(islice(dropped.items(), _MAX_DROPPED))


class Selection(TensorPatterns):
    """The patterns of a round's ``spec.updates.tensors``."""

    @staticmethod
    def asked(spec: RoundSpec) -> Selection | None:
        """Return the spec's selection, or None if the round uses all tensors."""
        tensors = spec.updates.tensors
        return Selection(tensors.include, tensors.exclude) if tensors is not None else None


class Located(NamedTuple):
    """An update's extents, relative to the start of its data, and its spans.

    An update that is stored in the layout's dtypes has no spans, and extents in canonical offsets.
    Otherwise the extents are in the stored offsets of the spans.
    """

    extents: tuple[Extent, ...]
    spans: tuple[Span, ...] = ()


def locate(layout: TensorLayout, header: UpdateHeader) -> Located:
    """Match a logical header against a layout. ``placed`` turns the extents into file offsets.

    Raises UpdateError, describing the difference, if the tensors do not fit.
    """
    found = {tensor.name: tensor for tensor in header.tensors}
    encodings = header.encodings
    if not encodings and _is_exact(layout, found):
        return Located(merged_extents(layout, found))
    # The tensors of a quantized model are compared byte for byte.
    exact = tensor_roles.quantized(tensor[:3] for tensor in layout.tensors)
    expected = (tensor[:3] for tensor in layout.combined)
    if reason := difference((tensor[:3] for tensor in header.tensors), expected, exact):
        raise UpdateError(reason)
    if names := exact & encodings.keys():
        raise UpdateError(
            f"tensor {quoted(min(names))} belongs to a quantized layer and cannot be encoded: "
            "save it as it is"
        )
    spans = spans_of(
        (dtype, start, end, encodings.get(name, found[name].dtype))
        for name, dtype, _, start, end in layout.combined
    )
    is_encoded = any(span.encoding != span.dtype for span in spans)
    return Located(merged_extents(layout, found, is_encoded), spans if is_encoded else ())
