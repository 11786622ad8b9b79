"""Detect accidental changes to the large files that a site keeps between calls.

SHA-256 would take most of a compressed round's CPU time, and protect no better: anyone who can
forge such a file can also rewrite its record. Never use these checksums for data from the store.
"""

from pathlib import Path

from gradsharding._site.transport.sources.digests import Fingerprint

_KEY = b"gradsharding.sum"
"""Not a secret. Stored records depend on it."""

_READ_BYTES = 256 << 10


def new_checksum() -> Fingerprint:
    """Start a checksum that every process computes alike."""
    return Fingerprint(_KEY)


def checksum_of(path: Path) -> str | None:
    """Return the hexadecimal checksum of a file, or None if it does not exist."""
    checksum = new_checksum()
    try:
        with path.open("rb") as file:
            while block := file.read(_READ_BYTES):
                checksum.update(block)
    except FileNotFoundError:
        return None
    return checksum.finish().hex()
