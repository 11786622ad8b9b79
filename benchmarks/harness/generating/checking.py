"""Compare the parts of an output with the expected file, without keeping them.

S3 learns a part's offset only when the upload completes. So a part is first compared with the
range of the expected cycle that begins with the same bytes. Once its offset is known, that range
must be the one at this offset. The round's plan is never consulted.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from io import BufferedIOBase

    from harness.generating.content import Cycle
    from harness.real_models import Header

_SAMPLE_BYTES = 64
"""So many random bytes occur only once in a period."""
_CHUNK_BYTES = 256 << 10
"""Stays in the CPU's cache between receiving and comparing."""


@dataclass(frozen=True, slots=True)
class ComparedPart:
    """The remainder of a part after the comparison.

    Attributes:
        header: The bytes before the tensors, which only part 1 has.
        data_bytes: The number of bytes after those.
        sample: The first of these.
        phase: The position of the sample in the expected cycle, or None if it does not occur.
        difference: The index of the first byte after the sample that differs from the cycle.
    """

    header: bytes
    data_bytes: int
    sample: bytes
    phase: int | None
    difference: int | None

    @property
    def fault(self) -> str | None:
        """Describe what is wrong with the part at any offset."""
        if self.phase is None:
            return f"its first {len(self.sample)} bytes of data occur nowhere in the result"
        if self.difference is not None:
            return f"byte {self.difference} of its data is wrong"
        return None


@dataclass(frozen=True, slots=True)
class ExpectedFile:
    """A safetensors file that a round must write. Its tensors hold the range ``data`` of a cycle."""

    header: Header
    cycle: Cycle
    data: range

    def compare(self, body: BufferedIOBase, size: int, number: int) -> ComparedPart:
        """Read and compare a part. Raises ConnectionError if the body ends early."""
        header = _read_header(body, size) if number == 1 else b""
        data_bytes = size - len(header)
        sample = read_exactly(body, min(_SAMPLE_BYTES, data_bytes))
        phase = self.cycle.find(sample)
        difference = None
        buffer = memoryview(bytearray(_CHUNK_BYTES))
        for start in range(len(sample), data_bytes, _CHUNK_BYTES):
            chunk = buffer[: data_bytes - start]
            if body.readinto(chunk) != len(chunk):
                raise ConnectionError("the body ended early")
            if phase is not None and difference is None:
                index = self.cycle.first_difference(phase + start, chunk)
                difference = None if index is None else start + index
        return ComparedPart(header, data_bytes, sample, phase, difference)

    def fault_at(self, part: ComparedPart, offset: int) -> str | None:
        """Describe what is wrong with a part whose data starts at this offset of the file's data."""
        if part.fault is not None:
            return part.fault
        if part.header and _tensors(part.header) != self.header:
            return "its header has the wrong tensors"
        position = self.data.start + offset
        if part.data_bytes > len(part.sample):
            is_in_place = part.phase == position % self.cycle.length
        else:  # A few bytes occur at many phases.
            is_in_place = self.cycle.first_difference(position, part.sample) is None
        return None if is_in_place else f"its data does not belong at offset {offset}"

    def fault_of_whole(self, parts: Sequence[ComparedPart]) -> str | None:
        """Describe what is wrong with the joined parts. None proves that every byte is right."""
        if not parts[0].header:
            return "it has no header"
        offset = 0
        for number, part in enumerate(parts, start=1):
            if fault := self.fault_at(part, offset):
                return f"part {number}: {fault}"
            offset += part.data_bytes
        if offset != len(self.data):
            return f"it has {offset} bytes of data instead of {len(self.data)}"
        return None


def read_exactly(body: BufferedIOBase, size: int) -> bytes:
    """Read from a request's body. Raises ConnectionError if it ends early."""
    data = body.read(size)
    if len(data) != size:
        raise ConnectionError("the body ended early")
    return data


def _read_header(body: BufferedIOBase, part_size: int) -> bytes:
    prefix = read_exactly(body, min(8, part_size))
    length = int.from_bytes(prefix, "little")
    return prefix + read_exactly(body, min(length, part_size - len(prefix)))


def _tensors(header: bytes) -> Header | None:
    try:
        entries = dict(json.loads(header[8:]))
    except ValueError, TypeError:
        return None
    entries.pop("__metadata__", None)
    return entries
