"""Put other tensors into a local model, in bounded memory and with as little writing as possible.

A tensor that takes the place of one with the same dtype and shape is written over it. Otherwise its
file is written again. Tensors that a model with an index lacks get shards of their own.
"""

from __future__ import annotations

import json
import os
from math import inf
from typing import TYPE_CHECKING

from gradsharding._site.model_files.filesystem import explain_full_disk, replacing
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.reading import stored_tensors
from gradsharding._site.model_files.writing import header_for
from gradsharding.formats import MODEL_HEADER_LIMIT, safetensors
from gradsharding.formats.checkpoint import index_document
from gradsharding_reducer.task import DTYPES

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    from gradsharding._site.model_files.reading import StoredTensor


def overlay(
    model: Path, tensors: Mapping[str, StoredTensor], shard_size: int | None = None
) -> list[str]:
    """Replace a model's tensors, or add them. An interruption leaves only some of them there.

    Args:
        model: A safetensors file, or an index.
        tensors: The new tensors by name, in any dtypes and shapes.
        shard_size: The most tensor data in an added shard. By default, there is only one.

    Returns:
        The names of the shards that were added.

    Raises:
        UpdateError: The model is invalid.
        DiskFull: There is no space for a file.
    """
    headers, metadata = locate(model, safetensors)
    has_index = model not in headers
    files = {path: stored_tensors({path: header}) for path, header in headers.items()}
    present = {name for own in files.values() for name in own}
    missing = [tensor for name, tensor in tensors.items() if name not in present]
    shards: dict[Path, list[StoredTensor]] = {}
    if has_index and _size(missing):  # a file with only empty tensors is invalid
        groups = _grouped(missing, shard_size or inf)
        for number, group in enumerate(groups, 1):
            shards[model.with_name(f"local-{number:05}-of-{len(groups):05}.safetensors")] = group
        missing = []
    contents: dict[Path, list[StoredTensor]] = {}
    for path, own in files.items():
        changes = {name: tensors[name] for name in own if name in tensors}
        changes |= {tensor.name: tensor for tensor in missing}
        missing = []
        contents[path] = list((own | changes).values())
        if _fit_in_place(path, own, changes):
            _overwrite(path, own, changes)
        else:
            write_tensors(path, contents[path], headers[path].metadata)
    for path, group in shards.items():
        write_tensors(path, group, metadata)
    if has_index:
        _update_index(model, contents | shards)
    return [path.name for path in shards]


def write_tensors(path: Path, tensors: Iterable[StoredTensor], metadata: Mapping[str, str]) -> None:
    """Write a safetensors file atomically. The tensors may come from the file that it replaces."""
    # Wide dtypes go first, which aligns every tensor for loaders that map the file.
    ordered = sorted(tensors, key=lambda tensor: -DTYPES[tensor.dtype])
    plain = [tensor.plain() for tensor in ordered]
    header = header_for(plain, metadata or safetensors.PYTORCH, MODEL_HEADER_LIMIT)
    with (
        explain_full_disk(path, "for the local tensors", needed=len(header) + _size(ordered)),
        replacing(path) as file,
    ):
        file.write(header)
        for tensor in plain:
            file.writelines(tensor.chunks)


def _fit_in_place(
    path: Path, own: Mapping[str, StoredTensor], changes: Mapping[str, StoredTensor]
) -> bool:
    if changes and path.stat().st_nlink > 1:
        return False  # the file's other name must keep its bytes
    return all(
        name in own and (own[name].encoding, own[name].shape) == (tensor.dtype, tensor.shape)
        for name, tensor in changes.items()
    )


def _overwrite(
    path: Path, own: Mapping[str, StoredTensor], changes: Mapping[str, StoredTensor]
) -> None:
    if not changes:
        return
    with explain_full_disk(path, "for the local tensors"), path.open("rb+") as file:
        for name, tensor in changes.items():
            file.seek(own[name].offset)
            file.writelines(tensor.plain().chunks)
        file.flush()
        os.fsync(file.fileno())


def _grouped(tensors: Sequence[StoredTensor], shard_size: float) -> list[list[StoredTensor]]:
    groups: list[list[StoredTensor]] = [[]]
    size = 0
    for tensor in tensors:
        if size and tensor.bytes and size + tensor.bytes > shard_size:
            groups.append([])
            size = 0
        groups[-1].append(tensor)
        size += tensor.bytes
    return groups


def _update_index(index: Path, contents: Mapping[Path, Sequence[StoredTensor]]) -> None:
    document = index_document(index.read_bytes())
    for path, tensors in contents.items():
        document["weight_map"] |= {tensor.name: path.name for tensor in tensors}
    if isinstance(document.get("metadata"), dict):
        document["metadata"]["total_size"] = sum(map(_size, contents.values()))
    with replacing(index) as file:
        file.write(json.dumps(document, indent=2).encode() + b"\n")


def _size(tensors: Iterable[StoredTensor]) -> int:
    return sum(tensor.bytes for tensor in tensors)
