"""Protect a stored record with a checksum of its own.

A record that was corrupted in transit is visible until the reducer replaces it, and a changed digit
still parses: it could exclude the wrong update or distort a measured norm. The CRC-32 of the JSON
follows it as a line of 32 spaces and tabs, one per bit. JSON parsers skip that line, whereas
earlier releases reject a record with an unknown field.
"""

import zlib

_BITS = bytes.maketrans(b"01", b" \t")
_TRAILER_BYTES = 33


def with_checksum(document: bytes) -> bytes:
    """Return a JSON document followed by its checksum line."""
    return document + _trailer(document)


def is_intact(record: bytes) -> bool:
    """Check a stored record against its checksum. One without a checksum line passes."""
    document = record[:-_TRAILER_BYTES]
    trailer = record[-_TRAILER_BYTES:]
    return not trailer.isspace() or trailer == _trailer(document)


def _trailer(document: bytes) -> bytes:
    return f"\n{zlib.crc32(document):032b}".encode().translate(_BITS)
