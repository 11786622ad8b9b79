"""Read multi-file checkpoints, which Hugging Face libraries write for large models.

A checkpoint consists of its files and a JSON index that maps each tensor to a file:
``{"metadata": {"num_examples": "812"}, "weight_map": {"layer.weight":
"model-00001-of-00002.safetensors"}}``. The index and the headers must agree, because a missing
file would silently drop layers from the model.
"""

import codecs
import hashlib
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any

from gradsharding.errors import UpdateError
from gradsharding.formats import HEADER_LIMIT
from gradsharding.formats.header import (
    AdditionalFile,
    HeaderTooLarge,
    TensorEntry,
    UpdateHeader,
    quoted,
)
from gradsharding.formats.json_text import read_object
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.formats.metadata.metrics import METRICS
from gradsharding.formats.metadata.num_examples import (
    NUM_EXAMPLES,
    OUTPUT_NUM_EXAMPLES,
    same_weight,
)
from gradsharding.formats.model_config import CONFIG, POOLING
from gradsharding.formats.names import is_only_piece, is_piece
from gradsharding.formats.registry import format_of
from gradsharding_reducer.task import canonical_json

INTERPRETED = (NUM_EXAMPLES, OUTPUT_NUM_EXAMPLES, CONTENT, CONFIG, METRICS, POOLING)
"""The metadata keys that a round reads from an update."""

MAX_FILES = 500
"""Maximum files per update. Each one costs requests and adds a URL to every task."""

MAX_ENTRIES = 300_000
"""Maximum JSON entries in an index. Each takes about 100 bytes of memory once parsed."""

_MAX_FILE_NAME_BYTES = 255


@dataclass(frozen=True, slots=True)
class Index:
    """A parsed checkpoint index.

    Attributes:
        tensors: Tensor names by file name, sorted by file name.
        metadata: The ``INTERPRETED`` keys, if specified. Other metadata is dropped.
    """

    tensors: Mapping[str, frozenset[str]]
    metadata: Mapping[str, str]


def parse_index(text: bytes) -> Index:
    """Parse an index. Raises UpdateError if it is invalid or refers to another folder."""
    if text.count(b",") >= MAX_ENTRIES:
        raise UpdateError(f"the index has more than {MAX_ENTRIES} entries")
    document = index_document(text)
    tensors: dict[str, set[str]] = {}
    for name, file in document["weight_map"].items():
        if not isinstance(file, str) or not (file in tensors or _is_checkpoint_file(file)):
            raise UpdateError(
                f"the index maps tensor {quoted(name)} to an invalid file name: expected a file in "
                "the same folder, named like model-00001-of-00002.safetensors"
            )
        tensors.setdefault(file, set()).add(name)
    if len(tensors) > MAX_FILES:
        raise UpdateError(
            f"the index lists {len(tensors)} files; at most {MAX_FILES} are supported"
        )
    declared = document.get("metadata")
    metadata = {
        key: str(declared[key])
        for key in INTERPRETED
        if isinstance(declared, dict) and type(declared.get(key)) in (int, float, str)
    }
    return Index({file: frozenset(tensors[file]) for file in sorted(tensors)}, metadata)


def index_document(text: bytes) -> dict[str, Any]:
    """Parse an index of any format's files. Raises UpdateError unless it has a ``weight_map``."""
    # An editor may add a byte order mark or leading whitespace along with num_examples.
    document = read_object(text.removeprefix(codecs.BOM_UTF8).lstrip(), "index")
    weight_map = document.get("weight_map")
    if not isinstance(weight_map, dict) or not weight_map:
        raise UpdateError("the index needs a non-empty weight_map that maps tensor names to files")
    return document


def _is_checkpoint_file(name: str) -> bool:
    """Check that a name is safe to use in an object key and in a local folder, and is numbered.

    With any other name, a file would count as a separate update until its index is uploaded.
    """
    return (
        re.search(r"[\x00\ud800-\udfff]", name) is None
        and len(name.encode()) <= _MAX_FILE_NAME_BYTES
        and PurePath(name).name == name
        and format_of(name) is not None
        and (is_piece(name) or is_only_piece(name))
    )


def check_complete(index: Index, present: Collection[str]) -> None:
    """Raise UpdateError if the index lists a file that is not in ``present``."""
    missing = [file for file in index.tensors if file not in present]
    if missing:
        raise UpdateError(
            f"incomplete checkpoint: the index lists {quoted(missing[0])}, which is missing from "
            f"its folder (missing files: {len(missing)})"
        )


def headers_of(
    index: Index,
    read: Callable[[str, int], UpdateHeader],
    limit: int,
    takes: Callable[[str], bool] = lambda _name: True,
    *,
    total: int = HEADER_LIMIT,
) -> list[UpdateHeader]:
    """Read the header of every file in the index.

    Args:
        index: The checkpoint's index.
        read: Returns a file's header, given its name and the maximum header size.
        limit: Maximum combined size of the headers, in bytes.
        takes: Whether ``read`` keeps the tensor with this name.
        total: The limit that the headers share with the index, for the error message.

    Raises:
        UpdateError: A header is invalid or contradicts the index, or the headers exceed ``limit``.
    """
    headers: list[UpdateHeader] = []
    for file, named in index.tensors.items():
        try:
            header = read(file, limit)
        except HeaderTooLarge as error:
            if error.length <= limit:
                raise  # the file's format has a lower limit of its own
            count = sum(map(len, index.tensors.values()))
            raise UpdateError(
                f"the index and the headers of a checkpoint share a limit of {total >> 20} "
                f"MiB, and this one, with {count:,} tensors, exceeds it at {quoted(file)}: save "
                "fewer tensors or less metadata, or one file, which needs no index"
            ) from None
        limit -= header.data_start
        _check_names(file, frozenset(filter(takes, named)), header.tensors)
        headers.append(header)
    return headers


def _check_names(file: str, named: frozenset[str], actual: Sequence[TensorEntry]) -> None:
    differing = named.symmetric_difference(tensor.name for tensor in actual)
    if differing:
        raise UpdateError(
            f"the index and the header of {quoted(file)} disagree on whether that file contains "
            f"tensor {quoted(min(differing))}: save the checkpoint again"
        )


def digest(index: str, files: Mapping[str, str]) -> str:
    """Combine the ETags of an index and its files into the ETag of the whole update."""
    return hashlib.sha256(canonical_json([index, dict(files)])).hexdigest()


def joined(headers: Sequence[UpdateHeader], index: Mapping[str, str] | None = None) -> UpdateHeader:
    """Merge the headers of one update as if the files' data sections were concatenated.

    A metadata key is kept if all files that have it, and the ``index``, agree on its value.
    Raises UpdateError if they disagree on the number of examples, the content or the config.
    Each file describes its own encoded tensors, so pass ``logical`` headers to keep those.
    """
    if len(headers) == 1 and not index:
        return headers[0]
    tensors: list[TensorEntry] = []
    files: list[AdditionalFile] = []
    start = 0
    for header in headers:
        files.append(AdditionalFile(start, header.data_start))
        tensors.extend(
            tensor._replace(start=start + tensor.start, end=start + tensor.end)
            for tensor in header.tensors
        )
        start = tensors[-1].end if tensors else 0
    metadata = _merge_metadata([index or {}, *(header.metadata for header in headers)])
    encodings = {
        name: encoding for header in headers for name, encoding in header.encodings.items()
    }
    return UpdateHeader(files[0].data_start, tuple(tensors), metadata, tuple(files[1:]), encodings)


def _merge_metadata(declared: Sequence[Mapping[str, str]]) -> dict[str, str]:
    values: dict[str, str] = {}
    conflicting: set[str] = set()
    for metadata in declared:
        for key, value in metadata.items():
            first = values.setdefault(key, value)
            if first != value and not (key == NUM_EXAMPLES and same_weight(first, value)):
                conflicting.add(key)
    if NUM_EXAMPLES in conflicting:
        raise UpdateError(
            "conflicting num_examples in the checkpoint: use the same value in the index and in "
            "every file that specifies it"
        )
    # upload writes the current config and metrics into the index, which takes precedence.
    conflicting -= {CONFIG, METRICS} & declared[0].keys()
    if marks := sorted(conflicting & {CONTENT, CONFIG}):
        raise UpdateError(f"conflicting {marks[0]} in the checkpoint: save all its files again")
    return {key: value for key, value in values.items() if key not in conflicting}
