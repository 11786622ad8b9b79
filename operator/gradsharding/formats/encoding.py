"""Describe and validate the encoded tensors of a file. ``docs/reference/formats.md`` has the format."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from gradsharding.errors import UpdateError
from gradsharding.formats.header import byte_length, shown
from gradsharding.formats.json_text import read_object
from gradsharding_reducer.task import (
    BLOCK,
    FLOATS,
    INT4,
    INT8,
    QUANTIZATIONS,
    stored_bytes,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from gradsharding.formats.header import TensorEntry, UpdateHeader

ENCODING = "gradsharding.encoding"
"""Metadata key of the description."""

VERSION = 1

BF16 = "bf16"
ENCODINGS = (BF16, INT8, INT4)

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
    document = read_object(text.encode(), f"value of {ENCODING}")
    version, rows = document.get("version"), document.get("tensors")
    if type(version) is not int or version != VERSION:
        raise UpdateError(
            f"{ENCODING} has version {version!r:.20}, but this release reads version {VERSION}: "
            "upgrade gradsharding, or save the update without an encoding"
        )
    if not isinstance(rows, dict):
        raise UpdateError(f'invalid {ENCODING}: expected an object under "tensors"')
    entries = {tensor.name: tensor for tensor in header.tensors}
    return {name: _encoded(name, row, entries.get(name)) for name, row in rows.items()}


def logical(header: UpdateHeader) -> UpdateHeader:
    """Return a header with the dtypes and shapes of the decoded tensors. Raises UpdateError.

    Offsets still refer to the stored bytes, and ``encodings`` tells how to read those.
    """
    encoded = encoded_tensors(header)
    if not encoded:
        return header
    return replace(
        header,
        tensors=tuple(
            tensor._replace(dtype=one.dtype, shape=one.shape)
            if (one := encoded.get(tensor.name))
            else tensor
            for tensor in header.tensors
        ),
        metadata={key: text for key, text in header.metadata.items() if key != ENCODING},
        encodings={
            name: "BF16" if one.encoding == BF16 else one.encoding for name, one in encoded.items()
        },
    )


def _encoded(name: str, row: Any, entry: TensorEntry | None) -> EncodedTensor:
    where = f"invalid {ENCODING} of tensor {shown(name)}"
    if entry is None:
        raise UpdateError(f"{where}: the file has no such tensor")
    match row:
        case [str(encoding), str(dtype), list(shape)] if encoding in ENCODINGS:
            pass
        case _:
            raise UpdateError(
                f"{where}: expected [encoding, dtype, shape] with one of {', '.join(ENCODINGS)}"
            )
    dtypes = _WIDER_THAN_BF16 if encoding == BF16 else FLOATS
    if dtype not in dtypes:
        raise UpdateError(f"{where}: {encoding} encodes {', '.join(dtypes)}, not {shown(dtype)}")
    byte_length(dtype, shape, name)
    if encoding in QUANTIZATIONS and math.prod(shape) < BLOCK:
        raise UpdateError(f"{where}: {encoding} requires at least {BLOCK} elements")
    encoded = EncodedTensor(encoding, dtype, tuple(shape))
    if encoded.stored != (entry.dtype, entry.shape):
        stored_dtype, stored_shape = encoded.stored
        raise UpdateError(
            f"{where}: {encoding} of shape {shape} is stored as {stored_dtype} "
            f"{list(stored_shape)}, but the file has {entry.dtype} {list(entry.shape)}"
        )
    return encoded
