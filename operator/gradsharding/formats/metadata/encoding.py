"""Describe and validate the encoded tensors of a file. ``docs/reference/formats.md`` has the format."""

import json
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from gradsharding.errors import UpdateError
from gradsharding.formats.header import TensorEntry, UpdateHeader, byte_length, quoted
from gradsharding.formats.json_text import read_versioned
from gradsharding.formats.metadata.content import CONTENT, is_marked_deltas
from gradsharding.formats.metadata.masked import MASKED
from gradsharding.formats.metadata.patch import PATCH
from gradsharding_reducer.task import (
    BLOCK,
    FLOATS,
    INT1,
    INT4,
    INT8,
    QUANTIZATIONS,
    stored_bytes,
)

ENCODING = "gradsharding.encoding"
"""Metadata key of the description."""

VERSION = 1

BF16 = "bf16"
ENCODINGS = (BF16, INT8, INT4, INT1)

MIN_ENCODED_ELEMENTS = 4096
"""Writers leave smaller tensors as they are: biases and norm weights add little to a file's size."""

_WIDER_THAN_BF16 = ("F32", "F64")


class EncodedTensor(NamedTuple):
    """One of ``ENCODINGS``, and the dtype and shape of the values that a tensor encodes."""

    encoding: str
    dtype: str
    shape: tuple[int, ...]

    @property
    def stored(self) -> tuple[str, tuple[int, ...]]:
        """The dtype and shape that the tensor has in the file."""
        if self.encoding == BF16:
            return "BF16", self.shape
        return "U8", (stored_bytes(self.encoding, math.prod(self.shape)),)


def chosen_encodings(
    tensors: Iterable[tuple[str, str, Sequence[int]]], encoding: str, verbatim: Collection[str]
) -> dict[str, EncodedTensor]:
    """Select the tensors that a writer encodes: large floats that the encoding makes smaller.

    Args:
        tensors: The name, dtype and shape of each tensor.
        encoding: One of ``ENCODINGS``.
        verbatim: The names of normalization statistics and of a quantized model's tensors.
    """
    dtypes = _WIDER_THAN_BF16 if encoding == BF16 else FLOATS
    return {
        name: EncodedTensor(encoding, dtype, tuple(shape))
        for name, dtype, shape in tensors
        if dtype in dtypes and math.prod(shape) >= MIN_ENCODED_ELEMENTS and name not in verbatim
    }


def describe(tensors: Mapping[str, EncodedTensor]) -> dict[str, str]:
    """Return the metadata of a file with these encoded tensors, which is empty without any."""
    document = {"version": VERSION, "tensors": dict(tensors)}
    return {ENCODING: json.dumps(document, separators=(",", ":"))} if tensors else {}


def encoded_tensors(header: UpdateHeader) -> dict[str, EncodedTensor]:
    """Parse a header's description and validate it against the tensors. Raises UpdateError."""
    text = header.metadata.get(ENCODING)
    if text is None:
        return {}
    rows = read_versioned(text, ENCODING, VERSION).get("tensors")
    if not isinstance(rows, dict):
        raise UpdateError(f'invalid {ENCODING}: expected an object under "tensors"')
    entries = {tensor.name: tensor for tensor in header.tensors}
    return {name: _encoded(name, row, entries.get(name)) for name, row in rows.items()}


def logical(header: UpdateHeader) -> UpdateHeader:
    """Return a header with the dtypes and shapes of the decoded tensors. Raises UpdateError.

    Offsets still refer to the stored bytes, and ``encodings`` tells how to read those.
    """
    encoded = encoded_tensors(header)
    if ENCODING not in header.metadata:
        return header
    return replace(
        header,
        tensors=tuple(
            tensor._replace(dtype=stored_as.dtype, shape=stored_as.shape)
            if (stored_as := encoded.get(tensor.name))
            else tensor
            for tensor in header.tensors
        ),
        metadata={key: text for key, text in header.metadata.items() if key != ENCODING},
        encodings={
            name: "BF16" if stored_as.encoding == BF16 else stored_as.encoding
            for name, stored_as in encoded.items()
        },
    )


def as_update(header: UpdateHeader) -> UpdateHeader:
    """Return the ``logical`` header of one file of an update. Raises UpdateError, also for a patch."""
    if PATCH in header.metadata:
        raise UpdateError(
            "it is the patch of a round's output, not an update: send the model's weights or a delta"
        )
    return logical(header)


def check_marked(header: UpdateHeader) -> None:
    """Raise UpdateError if a logical header has quantized tensors but is not marked as deltas."""
    quantizations = QUANTIZATIONS.keys() & header.encodings.values()
    if quantizations and not is_marked_deltas(header.metadata):
        raise UpdateError(
            f"it has {min(quantizations)} tensors, but {CONTENT} in __metadata__ is not Deltas: "
            "only deltas can be quantized, so save it with as_delta"
        )


def not_a_model(header: UpdateHeader) -> str | None:
    """Explain why a file cannot serve as a model or state vector, or return None if it can."""
    if PATCH in header.metadata:
        return "it is a patch, not a model: use the full model that the same round wrote"
    if MASKED in header.metadata:
        return "it is a masked update, not a model: use the model that its round wrote"
    if header.encodings or ENCODING in header.metadata:
        return "it is an encoded update, not a model: use a file that was saved without an encoding"
    return None


def _encoded(name: str, row: Any, entry: TensorEntry | None) -> EncodedTensor:
    if entry is None:
        raise UpdateError(f"{ENCODING} describes tensor {quoted(name)}, which is not in the file")
    match row:
        case [str(encoding), str(dtype), list(shape)] if encoding in ENCODINGS:
            pass
        case _:
            raise UpdateError(
                f"invalid encoding of tensor {quoted(name)}: expected [encoding, dtype, shape] "
                f"with one of {', '.join(ENCODINGS)}"
            )
    dtypes = _WIDER_THAN_BF16 if encoding == BF16 else FLOATS
    if dtype not in dtypes:
        raise UpdateError(
            f"invalid encoding of tensor {quoted(name)}: {encoding} encodes {', '.join(dtypes)}, "
            f"not {quoted(dtype)}"
        )
    byte_length(dtype, shape, name)
    if encoding in QUANTIZATIONS and math.prod(shape) < BLOCK:
        raise UpdateError(
            f"invalid encoding of tensor {quoted(name)}: {encoding} requires at least {BLOCK} "
            "elements"
        )
    encoded = EncodedTensor(encoding, dtype, tuple(shape))
    if encoded.stored != (entry.dtype, entry.shape):
        stored_dtype, stored_shape = encoded.stored
        raise UpdateError(
            f"invalid encoding of tensor {quoted(name)}: {encoding} of shape {shape} is stored as "
            f"{stored_dtype} {list(stored_shape)}, but the file has {entry.dtype} "
            f"{list(entry.shape)}"
        )
    return encoded
