"""Turn a trainer's model file into a delta, optionally quantized, and keep the quantization error."""

import math
from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from gradsharding._site.model_files import spans
from gradsharding._site.model_files.carried import carried_tensors
from gradsharding._site.model_files.deltas import (
    Difference,
    check_encoding,
    encode,
    encoding_calls,
    encodings_of,
)
from gradsharding._site.model_files.filesystem import explain_full_disk, replacing
from gradsharding._site.model_files.left_out import warn_left_out
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.reading import StoredTensor, stored_tensors
from gradsharding._site.model_files.writing import (
    TensorToWrite,
    data_size,
    header_for,
    update_header,
)
from gradsharding.errors import UpdateError
from gradsharding.formats import safetensors
from gradsharding.formats.differences import difference
from gradsharding.formats.metadata.content import CONTENT, marked_content
from gradsharding.formats.metadata.encoding import EncodedTensor, describe
from gradsharding.formats.metadata.frozen import with_selected_sketches
from gradsharding.formats.selection import NOTHING_SELECTED
from gradsharding.formats.tensor_roles import quantized, statistics
from gradsharding_reducer.task import DELTAS, DTYPES, FLOATS


class DeltaRules(NamedTuple):
    """What a round expects of a delta.

    Attributes:
        encoding: ``int8``, ``int4``, ``int1`` or ``bf16``, or None for plain differences.
        holds_deltas: Whether an unmarked update is already a difference from the base.
        buffers: The round's ``aggregation.buffers``. Statistics are not encoded.
        is_selected: Whether the round aggregates the tensor with this name. Others are omitted.
    """

    encoding: str | None
    holds_deltas: bool = False
    buffers: Sequence[str] | None = None
    is_selected: Callable[[str], bool] = lambda _name: True


class EncodedDelta(NamedTuple):
    """The size of a delta's file, and its bytes, which are computed as they are read."""

    size: int
    chunks: Generator[bytes | memoryview]


def encode_delta(
    update: Path | Sequence[TensorToWrite],
    base: Path,
    rules: DeltaRules,
    *,
    residual: Path | None = None,
    next_residual: Path | None = None,
    metadata: Mapping[str, str] | None = None,
    spare: Path | None = None,
    threads: int | None = None,
) -> EncodedDelta:
    """Encode ``update - base + residual`` as a marked delta, in bounded memory.

    The result has the base's tensor order, so a shard reads one range of it. Equal inputs give
    equal bytes. ``next_residual`` appears atomically after the last chunk, and is not synced.

    Args:
        update: Tensors, or a model file, index or folder, in any floating-point dtypes. Its
            metadata is kept. Integer tensors that the base lacks are left out, with a
            ``TensorsLeftOut`` warning. Missing tensors that loaders skip count as unchanged.
        base: The model that training started from.
        rules: The encoding, and the round's settings that affect it.
        residual: The ``next_residual`` of the last delta that a round used. Tensors that it lacks
            have none.
        next_residual: The file that receives this delta's quantization error, as F32 tensors. It is
            empty if no tensor is encoded.
        metadata: Entries to add to the update's metadata.
        spare: An obsolete file to overwrite instead of creating ``next_residual``.
        threads: The number of threads. By default it follows the CPUs and the model's size.

    Returns:
        The delta. Reading its chunks raises NonFiniteDelta if a difference is not finite or
        overflows. Close them to end the threads early.

    Raises:
        UpdateError: A file is invalid, or the update does not match the base.
    """
    encoding, holds_deltas, buffers, is_selected = rules
    check_encoding(encoding, {CONTENT: DELTAS})
    own: Mapping[str, str] = {}
    given: Iterable[spans.Tensor]
    if isinstance(update, Path):
        headers, own = locate(update, safetensors)
        given = stored_tensors(headers).values()
    else:
        given = update
    if (content := marked_content(own)) is not None:
        holds_deltas = content == DELTAS
    start = stored_tensors(locate(base, safetensors).headers)
    packed = quantized(tensor[:3] for tensor in start.values())
    wanted = {name: tensor for name, tensor in start.items() if is_selected(name)}
    found = {tensor.name: tensor for tensor in given if is_selected(tensor.name)}
    carried = carried_tensors(wanted, found)
    found |= carried
    check_fit(found, wanted, packed)
    replaced = statistics(start, buffers)
    tensors: list[Difference | spans.Tensor] = []
    for name, tensor in wanted.items():
        if tensor.dtype in FLOATS and name not in packed:
            subtracted = None if holds_deltas and name not in carried else tensor
            # At least F32, so that the tensors that are too small to encode need no residual.
            dtype = "F64" if tensor.dtype == "F64" else "F32"
            tensors.append(Difference(found[name], subtracted, dtype, name in replaced))
        else:
            tensors.append(found[name])
    encodings = {} if encoding is None else encodings_of(tensors, encoding, start, buffers)
    marks = {**own, **(metadata or {}), CONTENT: DELTAS, **describe(encodings)}
    marks = with_selected_sketches(marks, is_selected)
    stored = encode(tensors, encodings)
    earlier = _read_residual(residual, encodings)
    # Sorted, because the safetensors library writes metadata in a random order.
    header = update_header(stored, dict(sorted(marks.items())))
    size = len(header) + data_size(stored)

    def chunks() -> Generator[bytes | memoryview]:
        with ExitStack() as stack:
            file = None
            if next_residual is not None:
                needed = size + sum(
                    DTYPES["F32"] * math.prod(kept.shape) for kept in encodings.values()
                )
                stack.enter_context(
                    explain_full_disk(next_residual, "for the residual", needed=needed)
                )
                file = stack.enter_context(replacing(next_residual, sync=False, spare=spare))
            if file is not None and encodings:
                kept = (
                    TensorToWrite(key, "F32", encoded.shape, ())
                    for key, encoded in encodings.items()
                )
                file.write(header_for(kept, {}))
            yield header
            calls = (
                call
                for tensor in tensors
                for call in encoding_calls(tensor, encodings, earlier, keeps_error=file is not None)
            )
            shapes = (tensor.shape for tensor in wanted.values())
            for span in stack.enter_context(closing(spans.computed(calls, shapes, threads))):
                if file is not None:
                    file.writelines(span.errors)
                yield from span.chunks

    return EncodedDelta(size, chunks())


def check_fit(
    found: Mapping[str, spans.Tensor],
    wanted: Mapping[str, StoredTensor],
    packed: Collection[str],
) -> None:
    """Raise UpdateError unless a round with this base accepts the tensors."""
    if not wanted:
        raise UpdateError(NOTHING_SELECTED)
    kinds = [(tensor.name, tensor.dtype, tuple(tensor.shape)) for tensor in found.values()]
    codes = quantized(kinds)
    extra = {
        name
        for name, tensor in found.items()
        if name not in wanted and tensor.dtype not in FLOATS and name not in codes
    }
    actual = (kind for kind in kinds if kind[0] not in extra)
    if differs := difference(actual, (tensor[:3] for tensor in wanted.values()), packed):
        raise UpdateError(
            f"compared with the base, {differs}. Save the same tensors as the round's model has, or "
            "ask the series' owner to exclude those that no site trains in spec.updates.tensors"
        )
    warn_left_out(sorted(extra), "which the round's model lacks")


def _read_residual(
    path: Path | None, encodings: Mapping[str, EncodedTensor]
) -> dict[str, StoredTensor]:
    if path is None or not path.stat().st_size:
        return {}
    tensors = stored_tensors(locate(path, safetensors).headers)
    return {
        name: tensor
        for name, tensor in tensors.items()
        if name in encodings and (tensor.encoding, tensor.shape) == ("F32", encodings[name].shape)
    }
