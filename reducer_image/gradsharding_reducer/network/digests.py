"""Hash the body of an upload while it is being sent.

Hashing a part can take as long as sending it. Between the slices of a request, it runs while the
socket's buffer drains, and finds the bytes in the CPU's cache.
"""

from __future__ import annotations

import hashlib


class BodyDigests:
    """The MD5 and SHA-256 of a body. Each byte is hashed once, however often it is sent."""

    def __init__(self, body: memoryview | bytes) -> None:
        self._body = memoryview(body)
        self._hashed = 0
        self._md5 = hashlib.md5(usedforsecurity=False)
        self._sha256 = hashlib.sha256()

    def advance(self, end: int) -> None:
        """Hash the bytes before offset ``end`` that have not been hashed yet."""
        piece = self._body[self._hashed : end]
        self._md5.update(piece)
        self._sha256.update(piece)
        self._hashed += len(piece)

    def md5(self) -> bytes:
        """Return the MD5 of the whole body."""
        self.advance(len(self._body))
        return self._md5.digest()

    def sha256(self) -> bytes:
        """Return the SHA-256 of the whole body."""
        self.advance(len(self._body))
        return self._sha256.digest()
