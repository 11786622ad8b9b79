"""Stream objects into a sum without holding them, for the parameter server and shared-memory LIFL.

This needs less memory than the published implementations.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

HEADER = 128
"""The header length of a flat ``.npy`` file, in bytes."""

_BLOCK = 8 << 20


def add_object(
    client: Any,
    bucket: str,
    source: Mapping[str, Any],
    total: Callable[[int], np.ndarray],
    is_bf16: bool = False,
) -> int:
    """Add an object times its weight to ``total(elements)``, and return the bytes read."""
    response = client.get_object(Bucket=bucket, Key=source["key"])
    size = int(response["ContentLength"])
    body = response["Body"]._raw_stream  # botocore's own wrapper cannot read into a buffer
    left, at, buffer = size - HEADER, 0, memoryview(bytearray(_BLOCK))
    if len(body.read(HEADER)) != HEADER:
        raise OSError(f"{source['key']} ended in its header")
    into = total(left // (2 if is_bf16 else 4))
    while left:
        block = buffer[: min(left, _BLOCK)]
        filled = 0
        while filled < len(block):
            got = body.readinto(block[filled:])
            if not got:
                raise OSError(f"{source['key']} ended {left - filled} bytes early")
            filled += got
        values = _widen_bf16(block) if is_bf16 else np.frombuffer(block, "<f4")
        np.multiply(values, np.float32(source["weight"]), out=values)
        target = into[at : at + values.size]
        np.add(target, values, out=target)
        at, left = at + values.size, left - filled
    return size


def _widen_bf16(block: memoryview) -> np.ndarray:
    return np.left_shift(np.frombuffer(block, "<u2"), 16, dtype=np.uint32).view(np.float32)


def round_to_bf16(values: np.ndarray) -> np.ndarray:
    """Return the bits of the nearest BF16 values, with ties to even. Overwrites the finite ``values``."""
    bits = values.view(np.uint32)
    bits += 0x7FFF + ((bits >> 16) & 1)
    bits >>= 16
    return bits.astype("<u2")


def npy_header(elements: int, descr: str = "<f4") -> bytes:
    """Return the header of a flat ``.npy`` file."""
    text = f"{{'descr': '{descr}', 'fortran_order': False, 'shape': ({elements},), }}"
    return b"\x93NUMPY\x01\x00v\x00" + text.ljust(HEADER - 11).encode() + b"\n"


class ArrayFile:
    """A read-only file made of a header and an array, for uploading both without a copy."""

    def __init__(self, header: bytes, values: np.ndarray) -> None:
        self._pieces = [memoryview(header), memoryview(values).cast("B")]
        self._at = 0

    def __len__(self) -> int:
        return sum(map(len, self._pieces))

    def tell(self) -> int:
        """Return the current position."""
        return self._at

    def seek(self, offset: int, whence: int = 0) -> int:
        """Move the current position."""
        self._at = offset + (0, self._at, len(self))[whence]
        return self._at

    def read(self, size: int = -1) -> bytes:
        """Read up to ``size`` bytes, stopping at the end of the header."""
        start = 0
        for piece in self._pieces:
            if self._at < start + len(piece):
                begin = self._at - start
                end = len(piece) if size < 0 else min(len(piece), begin + size)
                self._at = start + end
                return bytes(piece[begin:end])
            start += len(piece)
        return b""
