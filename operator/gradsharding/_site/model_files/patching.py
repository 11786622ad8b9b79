"""Rebuild a round's model from the previous model and the round's patch."""

from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import numpy as np

from gradsharding._site.model_files import floats, spans
from gradsharding._site.model_files.growing import GrowingFile
from gradsharding._site.model_files.locating import locate, read_header
from gradsharding._site.model_files.reading import StoredTensor, stored_tensors
from gradsharding.errors import UpdateError
from gradsharding.formats import FRONT_BYTES, MODEL_HEADER_LIMIT, UpdateHeader, quoted, safetensors
from gradsharding.formats.differences import difference
from gradsharding.formats.metadata.encoding import logical
from gradsharding.formats.metadata.patch import patch_target
from gradsharding_reducer.task import QUANTIZATIONS, stored_bytes


def apply_patch(
    base: Path, patch: GrowingFile, *, threads: int | None = None
) -> Generator[bytes | memoryview]:
    """Yield the file of the model that a patch describes, bit for bit, in bounded memory.

    Another model with the same tensors cannot be told from the patch's base, so the caller must
    compare the result with the digest in the manifest. Close the generator to end its threads early.

    Args:
        base: The model that the round started from.
        patch: The round's patch, in a file that has its full size from the start. Whatever it
            holds, the result has only the base's tensors.
        threads: The number of threads. By default it follows the CPUs and the model's size.

    Raises:
        UpdateError: A file is invalid, or the patch is for a model with other tensors.
    """
    old = stored_tensors(locate(base, safetensors).headers)
    try:
        header = logical(_header(patch))
        new_header = patch_target(header.metadata).header
        size = sum(tensor.bytes for tensor in old.values())
        new = safetensors.parse(new_header, len(new_header) + size).tensors
        stored = stored_tensors({patch.path: header})
        changes = {
            name: stored_change._replace(wait=patch.wait) for name, stored_change in stored.items()
        }
        expected = [tensor[:3] for tensor in old.values()]
        differs = difference((tensor[:3] for tensor in new), expected) or difference(
            (tensor[:3] for tensor in changes.values()),
            (kind for kind in expected if kind[0] in changes),
        )
        if differs:
            raise UpdateError(differs)
        if any(tensor.encoding != tensor.dtype for tensor in old.values()):
            raise UpdateError("the base is an encoded update, not a model")
        for name, change in changes.items():
            if change.encoding not in (change.dtype, *QUANTIZATIONS):
                raise UpdateError(f"tensor {quoted(name)} is neither quantized nor verbatim")
    except UpdateError as error:
        raise UpdateError(f"{patch.path} is not a valid patch for {base}: {error}") from None
    yield new_header
    calls = (call for tensor in new for call in _calls(old[tensor.name], changes.get(tensor.name)))
    with closing(spans.computed(calls, (tensor.shape for tensor in new), threads)) as results:
        for chunks in results:
            yield from chunks


def _header(patch: GrowingFile) -> UpdateHeader:
    patch.wait(FRONT_BYTES)
    with patch.path.open("rb") as file:
        patch.wait(
            safetensors.header_length(file.read(FRONT_BYTES), patch.size, MODEL_HEADER_LIMIT)
        )
    return read_header(patch.path, safetensors)


def _calls(
    old: StoredTensor, change: StoredTensor | None
) -> Iterator[Callable[[], list[memoryview]]]:
    """Yield a call for each span of a new tensor, as soon as its part of the patch has arrived."""
    if change is None:
        for span in spans.split(old):
            yield partial(_copied, span)
        return
    for before, span in zip(spans.split(old), spans.split(change), strict=True):
        # A thread that waited for the download could not be stopped, so only the consumer waits.
        assert span.wait is not None
        span.wait(span.offset + stored_bytes(span.encoding, span.shape[0]))
        if span.encoding == span.dtype:
            yield partial(_copied, span)
        else:
            yield partial(_patched, before, span)


def _copied(span: StoredTensor) -> list[memoryview]:
    return list(span.stored())


def _patched(old: StoredTensor, change: StoredTensor) -> list[memoryview]:
    before = spans.stored_data(old)
    steps = spans.stored_data(change)
    native = floats.kernels()
    if native and (new := native.apply(change.encoding, steps, (old.dtype, before))):
        return [new]
    chunks = []
    old_tiles = floats.stored_tiles([before], old.dtype)
    step_tiles = floats.stored_tiles([steps], change.encoding)
    for data, blocks in zip(old_tiles, step_tiles, strict=True):
        values = old.decoded(data)
        with np.errstate(all="ignore"):
            np.add(values, change.decoded(blocks)[: len(values)], out=values)
        chunks.append(floats.encoded(values, old.dtype))
    return chunks
