"""Decide whether a file holds deltas and which of its tensors are differences, and encode those.

The base is subtracted from streamed weights, a span at a time, with optional error feedback.
"""

from __future__ import annotations

import math
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from gradsharding._site.model_files import floats, spans
from gradsharding._site.model_files.left_out import warn_left_out
from gradsharding._site.model_files.writing import TensorToWrite
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.metadata.content import CONTENT, marked_content
from gradsharding.formats.metadata.encoding import BF16, ENCODINGS, chosen_encodings, describe
from gradsharding.formats.tensor_roles import quantized, statistics
from gradsharding_reducer.task import DELTAS, FLOATS, QUANTIZATIONS, WEIGHTS

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from gradsharding._site.model_files.locating import LocalModel
    from gradsharding._site.model_files.reading import StoredTensor
    from gradsharding.formats.metadata.encoding import EncodedTensor
    from gradsharding_reducer.elements import Doubles

    Layout = Mapping[str, tuple[str, Sequence[int]]]
    """The safetensors dtype and the shape of each tensor."""

_MAX_F32 = float(np.finfo(np.float32).max)
_MAX_VALUE = {
    "F16": float(np.finfo(np.float16).max),
    "BF16": (2 - 2.0**-7) * 2.0**127,
    "F32": _MAX_F32,
    "F64": float(np.finfo(np.float64).max),
}
_HOLDS_EXACTLY = {"F32": ("F16", "BF16"), "F64": ("F16", "BF16", "F32")}


def content_mark(content: str | None, *, as_delta: bool, is_module: bool = False) -> dict[str, str]:
    """Return the metadata that marks an update, which is empty if its content is uncertain.

    Raises:
        UpdateError: ``content`` is invalid or contradicts the other arguments.
    """
    if content not in (None, WEIGHTS, DELTAS):
        raise UpdateError(f"content is {quoted(str(content))}; expected {WEIGHTS!r} or {DELTAS!r}")
    if as_delta and content == WEIGHTS:
        raise UpdateError(f"content={WEIGHTS!r} contradicts as_delta: remove one of them")
    if is_module and not as_delta and content == DELTAS:
        raise UpdateError(
            f"content={DELTAS!r} contradicts a module, which holds weights: set as_delta to the "
            "model that training started from, or pass a mapping of the deltas"
        )
    if as_delta:
        return {CONTENT: DELTAS}
    if is_module:
        return {CONTENT: WEIGHTS}
    return {} if content is None else {CONTENT: content}


def check_encoding(encoding: str | None, mark: Mapping[str, str]) -> None:
    """Raise UpdateError for an unknown encoding, or one of a file that is not marked as deltas."""
    if encoding is None:
        return
    if encoding not in ENCODINGS:
        known = ", ".join(map(repr, ENCODINGS))
        raise UpdateError(f"encoding is {quoted(str(encoding))}; expected one of {known}, or None")
    if mark.get(CONTENT) != DELTAS:
        raise UpdateError(
            f"encoding={encoding!r} applies only to deltas: set as_delta to the model that "
            f"training started from, or content={DELTAS!r} if the tensors are deltas already"
        )


def plan_delta(
    path: str | os.PathLike[str],
    base: LocalModel,
    shapes: Mapping[str, Sequence[int]],
    tensors: Layout,
    *,
    is_encoded: bool,
) -> dict[str, bool]:
    """Map the tensors of a delta, in the order to write, to whether the base is subtracted.

    ``shapes`` are those of the base's tensors, in its order. Integer and boolean tensors that the
    base lacks are left out, with a warning.

    Raises:
        UpdateError: The base holds deltas, or lacks another tensor.
    """
    if marked_content(base.metadata) == DELTAS:
        raise UpdateError(
            f"{path} holds {DELTAS}: as_delta must be the model that training started from"
        )
    differences = differences_in(tensors)
    packed = _quantized(tensors)
    absent = [
        name
        for name, (_, shape) in tensors.items()
        if name not in shapes or tuple(shapes[name]) != tuple(shape)
    ]
    for name in absent:
        if name in differences or name in packed:
            raise UpdateError(
                f"{path} has no tensor {quoted(name)} of shape {list(tensors[name][1])}: as_delta "
                "must be the model that training started from"
            )
    warn_left_out(absent, f"which {path} lacks or has in another shape")
    kept = tensors.keys() - absent
    # An encoded delta has the base's order, so that a shard reads one range of it.
    order = shapes if is_encoded else tensors
    return {name: name in differences for name in order if name in kept}


def added_tensors(
    path: str | os.PathLike[str], model: LocalModel, tensors: Layout, *, as_delta: bool
) -> frozenset[str]:
    """Return the tensors of a file that loading adds to the model's. The others are assigned.

    Raises:
        UpdateError: The file's mark contradicts ``as_delta``.
    """
    content = marked_content(model.metadata)
    if content == (WEIGHTS if as_delta else DELTAS):
        fix = "without as_delta" if as_delta else "with as_delta=True, into the model it came from"
        raise UpdateError(f"{path} holds {content}: load it {fix}")
    if content != DELTAS:
        return frozenset(tensors if as_delta else ())
    return differences_in(tensors)


def differences_in(tensors: Layout) -> frozenset[str]:
    """Return the tensors of a delta that are differences. The others hold plain values."""
    floating = frozenset(name for name, (dtype, _) in tensors.items() if dtype in FLOATS)
    return floating - _quantized(tensors)


def _quantized(tensors: Layout) -> frozenset[str]:
    return quantized([(name, dtype, tuple(shape)) for name, (dtype, shape) in tensors.items()])


class NonFiniteDelta(UpdateError):
    """A difference is not finite or overflows, so a round would exclude the update."""


class EncodedSpan(NamedTuple):
    """The stored bytes of a span of a delta, and its quantization error as F32 values, if kept."""

    chunks: list[memoryview]
    errors: list[memoryview]


class Difference(NamedTuple):
    """A floating-point tensor of a delta.

    Attributes:
        values: The weights, or the deltas if there is no ``base``.
        base: The tensor to subtract.
        dtype: The dtype that the delta declares, and in which it is stored if it is not encoded.
        is_statistic: Whether a changed value replaces the base's, instead of moving it by a step.
    """

    values: spans.Tensor
    base: StoredTensor | None
    dtype: str
    is_statistic: bool = False


def encodings_of(
    tensors: Iterable[Difference | spans.Tensor],
    encoding: str,
    names: Collection[str],
    buffers: Sequence[str] | None = None,
) -> dict[str, EncodedTensor]:
    """Select the differences to encode. ``names`` are the model's, and ``buffers`` the round's."""
    kinds = (
        (tensor.values.name, tensor.dtype, tensor.values.shape)
        for tensor in tensors
        if isinstance(tensor, Difference)
    )
    return chosen_encodings(kinds, encoding, statistics(names, buffers))


def encode(
    tensors: Iterable[Difference | spans.Tensor], encodings: Mapping[str, EncodedTensor]
) -> list[TensorToWrite]:
    """Return the tensors as they are stored. Those that are not differences stay as they are.

    Their chunks are computed by the thread that reads them, which may raise NonFiniteDelta.
    """
    written = []
    for tensor in tensors:
        if not isinstance(tensor, Difference):
            written.append(spans.plain(tensor))
            continue
        name = tensor.values.name
        calls = encoding_calls(tensor, encodings, {}, keeps_error=False)
        chunks = (chunk for call in calls for chunk in call().chunks)
        if name in encodings:
            written.append(TensorToWrite(name, *encodings[name].stored, chunks))
        else:
            written.append(TensorToWrite(name, tensor.dtype, tensor.values.shape, chunks))
    return written


def encoding_calls(
    tensor: Difference | spans.Tensor,
    encodings: Mapping[str, EncodedTensor],
    residuals: Mapping[str, StoredTensor],
    *,
    keeps_error: bool,
) -> Iterator[Callable[[], EncodedSpan]]:
    """Yield a call for each span of a tensor. Any thread may run it. It may raise NonFiniteDelta.

    Args:
        tensor: A tensor of a delta.
        encodings: The tensors to encode.
        residuals: The earlier quantization error of each encoded tensor that has one.
        keeps_error: Whether the next quantization error of an encoded tensor is needed.
    """
    if not isinstance(tensor, Difference):
        for span in spans.split(tensor):
            yield partial(_copied, span)
        return
    name = tensor.values.name
    stored_as = tensor.dtype
    if (chosen := encodings.get(name)) is not None:
        stored_as = "BF16" if chosen.encoding == BF16 else chosen.encoding
    encoder = _Encoder(tensor, stored_as, keeps_error and chosen is not None)
    bases = repeat(None) if tensor.base is None else spans.split(tensor.base)
    earlier = spans.split(residuals[name]) if name in residuals else repeat(None)
    for number, inputs in enumerate(zip(spans.split(tensor.values), bases, earlier, strict=False)):
        yield partial(encoder.encode, number * spans.SPAN, *inputs)


def encoded_update(
    tensors: Sequence[TensorToWrite],
    base: Mapping[str, StoredTensor] | None,
    encoding: str | None,
) -> tuple[Sequence[TensorToWrite], dict[str, str]]:
    """Return the tensors and the metadata that ``save_update`` writes for an encoding.

    With an encoding, ``tensors`` are weights from which ``base`` is subtracted, or deltas if it is
    None. Without one, they are returned as they are.
    """
    if encoding is None:
        return tensors, {}
    differences = differences_in({tensor.name: (tensor.dtype, tensor.shape) for tensor in tensors})
    delta: list[Difference | TensorToWrite] = []
    for tensor in tensors:
        if tensor.name in differences:
            subtracted = None if base is None else base[tensor.name]
            delta.append(Difference(tensor, subtracted, tensor.dtype))
        else:
            delta.append(tensor)
    encodings = encodings_of(delta, encoding, base or [tensor.name for tensor in tensors])
    return encode(delta, encodings), describe(encodings)


def _copied(span: spans.Tensor) -> EncodedSpan:
    return EncodedSpan([spans.plain_data(span)], [])


class _Encoder:
    """Encodes the spans of one difference. It never changes, so threads share it."""

    def __init__(self, tensor: Difference, stored_as: str, keeps_error: bool) -> None:
        self._tensor = tensor
        self._stored_as = stored_as
        self._keeps_error = keeps_error
        self._limit = min(_MAX_VALUE[tensor.dtype], _MAX_VALUE.get(stored_as, _MAX_F32))
        is_exact = tensor.base is None or _holds_exactly(tensor.values.dtype, tensor.base.encoding)
        self._native = floats.kernels() if stored_as in QUANTIZATIONS and is_exact else None

    def encode(
        self,
        first: int,
        values: spans.Tensor,
        base: StoredTensor | None,
        earlier: StoredTensor | None,
    ) -> EncodedSpan:
        """Encode ``values - base + earlier``, the span that starts at element ``first``."""
        weights = (values.dtype, spans.plain_data(values))
        start = None if base is None else (base.encoding, spans.stored_data(base))
        residual = None if earlier is None else spans.stored_data(earlier)
        native = self._native
        done = native and native.quantize(
            self._stored_as, weights, start, residual, self._limit, keeps_error=self._keeps_error
        )
        if done:
            return EncodedSpan([done[0]], [done[1]] if self._keeps_error else [])
        residuals = repeat(None) if residual is None else _tiles("F32", residual)
        starts = repeat(None) if start is None else _tiles(*start)
        span = EncodedSpan([], [])
        for number, tiles in enumerate(zip(_tiles(*weights), starts, residuals, strict=False)):
            delta = self._delta(first + number * floats.TILE, *tiles)
            data = floats.encoded(delta, self._stored_as)
            span.chunks.append(data)
            if self._keeps_error:
                error = delta - floats.decoded(data, self._stored_as)[: len(delta)]
                span.errors.append(floats.encoded(error, "F32"))
        return span

    def _delta(
        self, first: int, values: Doubles, base: Doubles | None, residual: Doubles | None
    ) -> Doubles:
        """Return a tile of the delta. Raises NonFiniteDelta."""
        start = None if base is None else start_of(self._tensor, values, base)
        with np.errstate(all="ignore"):
            delta = values if start is None else values - start
            if residual is not None:
                delta += residual
        if not (-self._limit <= delta.min() and delta.max() <= self._limit):
            if start is not None:
                delta[np.isinf(start) & (values == start)] = 0  # an unchanged mask, not NaN
            _check_range(self._tensor.values.name, delta, self._limit, first)
        return delta


def _tiles(encoding: str, data: memoryview) -> Iterator[Doubles]:
    return (floats.decoded(tile, encoding) for tile in floats.stored_tiles([data], encoding))


def _holds_exactly(dtype: str, other: str) -> bool:
    return other in (dtype, *_HOLDS_EXACTLY.get(dtype, ()))


def start_of(tensor: Difference, values: Doubles, base: Doubles) -> Doubles:
    """Round a tile of the base as the model loaded it, so that an untrained model's delta is 0.

    Otherwise the error of that rounding would replace the small steps that a wider base has kept.
    A statistic that changed is subtracted exactly, or that error could make a variance negative.
    """
    assert tensor.base is not None
    dtype = tensor.values.dtype
    if _holds_exactly(dtype, tensor.base.dtype):
        return base
    loaded = floats.rounded(base, dtype)
    return np.where(values == loaded, loaded, base) if tensor.is_statistic else loaded


def _check_range(name: str, delta: Doubles, limit: float, offset: int) -> None:
    (bad,) = np.nonzero(~(np.abs(delta) <= limit))
    if len(bad):
        value = float(delta[bad[0]])
        problem = f"exceeds {limit:.3g}" if math.isfinite(value) else "is not finite"
        raise NonFiniteDelta(
            f"the delta of tensor {quoted(name)} {problem} ({value:.3g} at element "
            f"{offset + int(bad[0])}) and cannot be encoded: check whether training diverged"
        )
