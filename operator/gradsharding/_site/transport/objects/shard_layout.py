"""Cut a stored safetensors file into Hugging Face shards.

Tensors stay in their stored order. Each shard is therefore a header of its own, followed by one
range of the stored file, and the stored header and those ranges make up that file again.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from gradsharding._shared.documents.keys import INDEX_SUFFIX
from gradsharding._site.model_files.libraries import SHARDED_STEMS, library_stem
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.connection.operations import read_range
from gradsharding._site.transport.objects.receiving import Source
from gradsharding.errors import StoreRefused, UpdateError
from gradsharding.formats import FRONT_BYTES, MODEL_HEADER_LIMIT, TensorEntry, safetensors
from gradsharding.formats.checkpoint import MAX_FILES
from gradsharding.formats.metadata.encoding import logical
from gradsharding_reducer.task import DTYPES


class Shard(NamedTuple):
    """A file with ``header``, and then the stored file's bytes from ``start`` to ``end``."""

    name: str
    header: bytes
    start: int
    end: int

    @property
    def size(self) -> int:
        """The size of the shard's file."""
        return len(self.header) + self.end - self.start


@dataclass(frozen=True, slots=True)
class ShardLayout:
    """The files that stand for one stored file.

    Attributes:
        stored_name: The name of the stored file.
        stored_header: Its bytes before the first tensor.
        stem: The name under which the model's library looks for weights.
        shards: The shards, in the order of their data.
        index: The content of the index, or None for a library that loads only a single file.
    """

    stored_name: str
    stored_header: bytes
    stem: str
    shards: tuple[Shard, ...]
    index: bytes | None

    @property
    def index_name(self) -> str:
        """The file name of the index."""
        return self.stem + INDEX_SUFFIX

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all files; an index comes last."""
        names = tuple(shard.name for shard in self.shards)
        return names if self.index is None else (*names, self.index_name)


def read_stored_header(source: Source, origin: Access | Path) -> bytes:
    """Read a model's header from its bucket or from a local copy. Raises StoreError."""

    def read_front(length: int) -> bytes:
        if not isinstance(origin, Path):
            return read_range(origin, source.key, 0, length, source.etag).body
        with origin.open("rb") as file:
            return file.read(length)

    if not source.key.endswith(".safetensors"):
        raise _cannot_shard(source, "it is not a .safetensors file. Omit the shard size")
    first = read_front(min(FRONT_BYTES, source.size)) if source.size else b""
    try:
        length = safetensors.header_length(first, source.size, MODEL_HEADER_LIMIT)
    except UpdateError as error:
        raise _cannot_shard(source, str(error)) from None
    return first[:length] if length <= len(first) else read_front(length)


def plan_shards(
    source: Source, stored_header: bytes, shard_size: int, config_folder: Path
) -> ShardLayout:
    """Lay out a model for the library whose config is in ``config_folder``. Raises StoreRefused."""
    try:
        header = safetensors.parse(stored_header, source.size)
        is_encoded = bool(logical(header).encodings)
    except UpdateError as error:
        raise _cannot_shard(source, str(error)) from None
    if is_encoded:
        raise _cannot_shard(source, "it is an encoded update. Omit the shard size")
    stored_name = source.key.rpartition("/")[2]
    stem = library_stem(config_folder)
    if stem not in SHARDED_STEMS:
        whole = Shard(f"{stem}.safetensors", stored_header, header.data_start, source.size)
        return ShardLayout(stored_name, stored_header, stem, (whole,), None)
    groups = _group(header.tensors, shard_size)
    if len(groups) > MAX_FILES:
        raise _cannot_shard(
            source,
            f"a shard size of {shard_size:,} bytes gives {len(groups):,} files, but at most "
            f"{MAX_FILES} are supported. Choose a larger size, such as 5GB",
        )
    # transformers accepts a file without metadata, but not metadata without a format.
    metadata = header.metadata or safetensors.PYTORCH
    shards = []
    weight_map: dict[str, str] = {}
    for number, tensors in enumerate(groups, 1):
        name = f"model-{number:05}-of-{len(groups):05}.safetensors"
        shards.append(_shard(name, tensors, metadata, header.data_start))
        weight_map |= {tensor.name: name for tensor in tensors}
    document = {"metadata": {"total_size": header.tensors[-1].end}, "weight_map": weight_map}
    index = json.dumps(document, indent=2).encode() + b"\n"
    return ShardLayout(stored_name, stored_header, stem, tuple(shards), index)


def _group(tensors: Sequence[TensorEntry], shard_size: int) -> list[list[TensorEntry]]:
    groups: list[list[TensorEntry]] = [[]]
    shard_start = 0
    for tensor in tensors:
        if _starts_shard(tensor, shard_start, shard_size):
            groups.append([])
            shard_start = tensor.start
        groups[-1].append(tensor)
    return groups


def _starts_shard(tensor: TensorEntry, shard_start: int, shard_size: int) -> bool:
    if tensor.start in (shard_start, tensor.end):
        return False  # a file with only empty tensors is invalid
    width = DTYPES[tensor.dtype]
    # Loaders view mapped bytes as the tensor's dtype, which needs an aligned offset.
    loses_alignment = tensor.start % width == 0 and shard_start % width != 0
    return loses_alignment or tensor.end - shard_start > shard_size


def _shard(
    name: str, tensors: Sequence[TensorEntry], metadata: Mapping[str, str], data_start: int
) -> Shard:
    header = safetensors.write_packed((tensor[:3] for tensor in tensors), metadata)
    return Shard(name, header, data_start + tensors[0].start, data_start + tensors[-1].end)


def _cannot_shard(source: Source, problem: str) -> StoreRefused:
    return StoreRefused(f"Cannot download {source.key!r} as shards: {problem}.", "CannotShard")
