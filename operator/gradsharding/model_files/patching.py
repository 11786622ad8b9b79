"""Rebuild a round's model from the previous model and the round's patch."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np

from gradsharding.errors import UpdateError
from gradsharding.formats import safetensors, shown
from gradsharding.formats.differences import difference
from gradsharding.formats.metadata.encoding import logical
from gradsharding.formats.metadata.patch import patch_target
from gradsharding.model_files import floats
from gradsharding.model_files.filesystem import replacing
from gradsharding.model_files.locating import locate, read_header
from gradsharding.model_files.reading import StoredTensor, stored_tensors
from gradsharding_reducer.task import QUANTIZATIONS


def apply_patch(base: Path, patch: Path, target: Path, spare: Path | None = None) -> Path:
    """Write the model that a patch describes, bit for bit, in bounded memory.

    Another model with the same tensors cannot be told from the patch's base, so the caller must
    compare the result with the digest in the manifest.

    Args:
        base: The model that the round started from.
        patch: The round's patch. Whatever it holds, the result has only the base's tensors.
        target: The file to write. It appears atomically, is not synced, and may be ``base``.
        spare: An obsolete file to overwrite instead of creating one.

    Returns:
        ``target``.

    Raises:
        UpdateError: A file is invalid, or the patch is for a model with other tensors.
    """
    old = stored_tensors(locate(base, safetensors).headers)
    try:
        header = logical(read_header(patch, safetensors))
        new_header = patch_target(header.metadata).header
        size = sum(tensor.bytes for tensor in old.values())
        new = safetensors.parse(new_header, len(new_header) + size).tensors
        changes = stored_tensors({patch: header})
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
                raise UpdateError(f"tensor {shown(name)} is neither quantized nor verbatim")
    except UpdateError as error:
        raise UpdateError(f"{patch} is not a valid patch for {base}: {error}") from None
    with replacing(target, sync=False, spare=spare) as file:
        file.write(new_header)
        for tensor in new:
            file.writelines(_patched(old[tensor.name], changes.get(tensor.name)))
    return target


def _patched(old: StoredTensor, change: StoredTensor | None) -> Iterator[memoryview]:
    if change is None or change.encoding == change.dtype:
        yield from (change or old).plain().chunks
        return
    native = floats.kernels()
    for data, blocks in zip(old.stored_tiles(), change.stored_tiles(), strict=True):
        if native and (new := native.apply(change.encoding, blocks, (old.dtype, data))):
            yield new
            continue
        values = old.decoded(data)
        with np.errstate(all="ignore"):
            np.add(values, change.decoded(blocks)[: len(values)], out=values)
        yield floats.encoded(values, old.dtype)
