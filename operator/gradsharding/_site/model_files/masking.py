"""Turn a trainer's model into masked fixed-point words, in constant memory."""

from __future__ import annotations

import math
import threading
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from gradsharding._site.model_files import floats, spans
from gradsharding._site.model_files.carried import carried_tensors
from gradsharding._site.model_files.compressing import DeltaRules, check_fit
from gradsharding._site.model_files.deltas import Difference, NonFiniteDelta, start_of
from gradsharding._site.model_files.filesystem import explain_full_disk, remove_file
from gradsharding._site.model_files.left_out import warn
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.reading import StoredTensor, stored_tensors
from gradsharding._site.model_files.writing import TensorToWrite, data_size, header_for
from gradsharding.errors import UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import quoted, safetensors
from gradsharding.formats.header import IN_MEMORY
from gradsharding.formats.metadata.content import marked_content
from gradsharding.formats.metadata.identifiers import needs_equal_identifiers
from gradsharding.formats.metadata.masked import MASKED, MaskedKind, MaskedTensor, masked_tensors
from gradsharding.formats.tensor_roles import is_identifier
from gradsharding_reducer.masks import FRACTION_BITS, Keystreams, Stream
from gradsharding_reducer.task import DELTAS, DTYPES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from numpy.typing import NDArray

_MAX_STATISTIC = math.nextafter(2.0**32, 0)
_MAX_ROUNDING = 0.01
"""The share of a delta's norm by which rounding may change it without a warning."""


class ValueOutOfRange(NonFiniteDelta):
    """A value is NaN or too large for its word. Clipping it would change the result unnoticed."""


class Scale(NamedTuple):
    """The roster's terms for one site: its weight, that of all members, and the largest delta."""

    weight: int
    total_weight: int
    range: float


class TensorToMask(NamedTuple):
    """A tensor of the masked file, with the trainer's values and those of the round's model."""

    masked: MaskedTensor
    values: spans.Tensor
    base: StoredTensor
    is_delta: bool


class _MaskedSpan(NamedTuple):
    """A span's words, and the squared norms of its delta and rounding error if they are needed."""

    words: NDArray[Any]
    delta: float = 0.0
    error: float = 0.0


@dataclass(slots=True)
class _Rounding:
    """The squared norms of a site's whole delta and of its rounding error, in fixed-point units."""

    elements: int
    delta: float = 0.0
    error: float = 0.0

    @property
    def is_negligible(self) -> bool:
        """Whether the spans so far rule out a warning, as the first does with usual steps."""
        # An element's error is at most 1/2.
        return self.elements * 0.5**2 <= _MAX_ROUNDING**2 * self.delta

    def add(self, span: _MaskedSpan) -> None:
        """Count the next span."""
        self.delta += span.delta
        self.error += span.error

    def warn_if_coarse(self, scale: Scale) -> None:
        """Issue a ModelWarning if rounding has changed the delta noticeably."""
        if self.error <= _MAX_ROUNDING**2 * self.delta:
            return
        share = math.sqrt(self.error / self.delta)
        step = scale.range * scale.total_weight / scale.weight / 2.0**FRACTION_BITS
        warn(
            WarningCode.COARSE_ROUNDING,
            f"rounding to multiples of {step:.2g} changes this site's delta by {share:.1%} of its "
            "norm: ask the series' owner to lower spec.secureAggregation.range from "
            f"{scale.range:g}, or to make the members' weights more even (this site has "
            f"{scale.weight:,} of {scale.total_weight:,})",
        )


def _squared_norm(tile: NDArray[Any]) -> float:
    return float(np.einsum("i,i->", tile, tile))  # np.dot would wake BLAS's threads for each tile


def pair_tensors(
    update: Path | Sequence[TensorToWrite], base: Path, rules: DeltaRules
) -> list[TensorToMask]:
    """Match an update to its base, in mask order. It may lack the tensors that are not masked.

    Raises:
        UpdateError: A file is invalid, or the update does not match the base.
    """
    located = locate(base, safetensors)
    start = stored_tensors(located.headers)
    content = None
    given: Iterable[spans.Tensor]
    if isinstance(update, Path):
        model = locate(update, safetensors)
        if MASKED in model.metadata:
            raise UpdateError(f"{update} is masked already: pass the trainer's own weights")
        given = stored_tensors(model.headers).values()
        content = marked_content(model.metadata)
    else:
        given = update
    is_delta = rules.holds_deltas if content is None else content == DELTAS
    layout = masked_tensors(
        (tensor[:3] for tensor in start.values()), rules.is_selected, rules.buffers
    )
    wanted = {masked.name: start[masked.name] for masked in layout}
    found = {
        tensor.name: tensor
        for tensor in given
        if tensor.name in wanted or (tensor.name not in start and rules.is_selected(tensor.name))
    }
    deltas = set(found) if is_delta else set()
    found |= carried_tensors(wanted, found)
    check_fit(found, wanted, ())
    if needs_equal_identifiers(located.metadata):
        for name, tensor in wanted.items():
            if is_identifier(name, tensor.dtype):
                _check_identifiers(found[name], tensor)
    return [
        TensorToMask(masked, found[masked.name], start[masked.name], masked.name in deltas)
        for masked in layout
    ]


def _check_identifiers(own: spans.Tensor, base: StoredTensor) -> None:
    """Raise UpdateError if they differ. The round sees only their sum, so it cannot compare them."""
    for values, start in zip(spans.split(own), spans.split(base), strict=True):
        if spans.plain_data(values).tobytes() != spans.plain_data(start).tobytes():
            raise UpdateError(
                f"tensor {quoted(base.name)} differs from that of the round's model, and labels or "
                "indices cannot be averaged: send the model's values, or ask the series' owner to "
                "start again and exclude it in spec.updates.tensors"
            )


def write_masked(
    target: Path,
    tensors: Sequence[TensorToMask],
    scale: Scale,
    streams: Sequence[Stream],
    metadata: Mapping[str, str],
    *,
    threads: int | None = None,
    progress: Callable[[int, int], object] = lambda _done, _all: None,
) -> Path:
    """Write the masked file, whose only metadata is ``metadata``. An error leaves no file.

    Issues a ModelWarning if rounding changes the delta by more than 1% of its norm. By default, the
    number of ``threads`` follows the CPUs and the model's size. ``progress`` receives the bytes
    that are written, and the total.

    Raises:
        ValueOutOfRange: A value is NaN or does not fit.
        UpdateError: A file changed while it was being read.
    """
    layout = [
        TensorToWrite(paired.masked.name, paired.masked.word, paired.masked.shape, ())
        for paired in tensors
    ]
    header = header_for(layout, metadata)
    size = len(header) + data_size(layout)
    rounding = _Rounding(sum(math.prod(tensor.shape) for tensor in layout))
    calls = _Masker(scale, streams, rounding).calls(tensors)
    try:
        with (
            explain_full_disk(target, "for the update", needed=size),
            target.open("wb") as file,
            closing(spans.computed(calls, (tensor.shape for tensor in layout), threads)) as results,
        ):
            file.write(header)
            for span in results:
                file.write(span.words.data)
                rounding.add(span)
                progress(file.tell(), size)
        rounding.warn_if_coarse(scale)
    except BaseException:
        remove_file(target)
        raise
    return target


class _Masker:
    """Masks the spans of one update, in any threads and in any order."""

    def __init__(self, scale: Scale, streams: Sequence[Stream], rounding: _Rounding) -> None:
        self._scale = scale
        self._streams = streams
        self._rounding = rounding
        self._per_thread = threading.local()

    def calls(self, tensors: Sequence[TensorToMask]) -> Iterator[Callable[[], _MaskedSpan]]:
        """Yield a call for each span of the masked file."""
        for index, tensor in enumerate(tensors):
            pairs = zip(spans.split(tensor.values), spans.split(tensor.base), strict=True)
            for number, (values, base) in enumerate(pairs):
                span = tensor._replace(values=values, base=base)
                yield partial(self._mask, span, index, number * spans.SPAN)

    def _mask(self, span: TensorToMask, index: int, first: int) -> _MaskedSpan:
        if span.masked.kind is MaskedKind.INTEGER:
            result = _MaskedSpan(_integers(span, self._scale, first))
        else:
            result = self._rounded(span, _fixed_point(span, self._scale, first))
        # A cipher has a position. Sharing one could use a mask twice, which would reveal values.
        if not hasattr(self._per_thread, "masks"):
            self._per_thread.masks = Keystreams(self._streams)
        unsigned = result.words.view(f"<u{result.words.itemsize}")
        self._per_thread.masks.add(unsigned, index, first)
        return result

    def _rounded(self, span: TensorToMask, values: NDArray[Any]) -> _MaskedSpan:
        """Round values, which are overwritten, to the nearest words."""
        words = np.empty(len(values), f"<i{DTYPES[span.masked.word]}")
        np.rint(values, out=words, casting="unsafe")
        # A statistic is not a step, and its size would hide the error of the delta.
        if span.masked.kind is MaskedKind.STATISTIC or self._rounding.is_negligible:
            return _MaskedSpan(words)
        delta = _squared_norm(values)
        values -= words
        return _MaskedSpan(words, delta, _squared_norm(values))


def _fixed_point(span: TensorToMask, scale: Scale, first: int) -> NDArray[Any]:
    """Return a span's values in fixed-point units, before rounding."""
    is_statistic = span.masked.kind is MaskedKind.STATISTIC
    limit = _MAX_STATISTIC if is_statistic else scale.range
    unit = 1.0 if is_statistic else scale.range
    with np.errstate(all="ignore"):
        values = _statistic(span) if is_statistic else _delta(span)
        if not (-limit <= values.min() and values.max() <= limit):
            if not (is_statistic or span.is_delta):
                weights = _decoded(span.values)
                # An unchanged infinity, such as an attention mask.
                values[weights == _start(span, weights, _decoded(span.base))] = 0
            _check_range(span, values, limit, first)
        values *= scale.weight / scale.total_weight * 2.0**FRACTION_BITS / unit
    return values


def _delta(span: TensorToMask) -> NDArray[Any]:
    values = _decoded(span.values)
    if not span.is_delta:
        values -= _start(span, values, _decoded(span.base))
    return values


def _statistic(span: TensorToMask) -> NDArray[Any]:
    values = _decoded(span.values)
    base = _decoded(span.base)
    if span.is_delta:
        values += base
        return values
    return np.where(values == _start(span, values, base), base, values)


def _start(span: TensorToMask, values: NDArray[Any], base: NDArray[Any]) -> NDArray[Any]:
    return start_of(Difference(span.values, span.base, "F64"), values, base)


def _decoded(span: spans.Tensor) -> NDArray[Any]:
    if isinstance(span, StoredTensor):  # an encoded delta is not rounded to its dtype first
        return span.decoded(spans.stored_data(span))[: span.shape[0]]
    return floats.decoded(spans.plain_data(span), span.dtype)


def _integers(span: TensorToMask, scale: Scale, first: int) -> NDArray[Any]:
    dtype = np.dtype(IN_MEMORY[span.values.dtype]).newbyteorder("<")
    limit = (2**63 - 1) // scale.total_weight
    values = np.frombuffer(spans.plain_data(span.values), dtype)
    if max(-int(values.min()), int(values.max())) > limit:
        _check_range(span, values.astype(object), limit, first)
    weighted: NDArray[Any] = values.astype("<i8") * scale.weight
    return weighted


def _check_range(tensor: TensorToMask, tile: NDArray[Any], limit: float, offset: int) -> None:
    (bad,) = np.nonzero(~(np.abs(tile) <= limit))
    if not len(bad):
        return
    value = tile[bad[0]]
    is_delta = tensor.masked.kind is MaskedKind.DELTA
    what = "the delta of tensor" if is_delta else f"the {tensor.masked.kind.lower()}"
    problem = f"exceeds {limit:.6g}" if math.isfinite(value) else "is not finite"
    fix = "check whether training diverged"
    if not is_delta:
        fix += ", or ask the series' owner to exclude it in spec.updates.tensors"
    elif math.isfinite(value):
        fix += ", or ask the series' owner to raise spec.secureAggregation.range"
    raise ValueOutOfRange(
        f"{what} {quoted(tensor.masked.name)} {problem} ({value:.6g} at element "
        f"{offset + int(bad[0])}) and cannot be masked: {fix}"
    )
