"""Hash transfers: MD5 for the store, SHA-256 for models, and a cheap fingerprint for this process."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import ctypes
    from collections.abc import Iterable, Sequence

    from gradsharding_reducer.kernels.sha256 import Kernel

_KEY = os.urandom(16)


class Fingerprint:
    """A 128-bit checksum that shows whether bytes have changed since they were last read.

    It is a GMAC, which CPUs compute faster than CRC-32 and several times faster than MD5. The nonce
    can be constant, because it authenticates nothing. By default, only this process has the key.
    """

    def __init__(self, key: bytes = _KEY) -> None:
        # Imported here, so that importing the client stays fast.
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

        self._mac = Cipher(algorithms.AES(key), modes.GCM(bytes(12))).encryptor()

    def update(self, block: bytes | memoryview) -> None:
        """Add the next bytes, less than 2 GiB."""
        self._mac.authenticate_additional_data(block)  # type: ignore[arg-type,unused-ignore]

    def finish(self) -> bytes:
        """Return the checksum. Call this once."""
        self._mac.finalize()
        return self._mac.tag


def md5_batch_size() -> int:
    """Return how many messages ``md5_each`` hashes for little more than the cost of one."""
    if _kernels() is None:
        return 1
    from gradsharding_reducer.kernels.md5 import LANES

    return LANES


def md5_each(rows: Iterable[Sequence[bytes | memoryview]], count: int) -> list[str]:
    """Hash at most ``md5_batch_size`` messages of equal length. ``rows`` are as in ``md5_lanes``."""
    if count > 1 and (library := _kernels()) is not None:
        # Imported here, because it loads numpy, and ctypes, which some builds of Python lack.
        from gradsharding_reducer.kernels.md5 import md5_lanes

        return md5_lanes(library, rows)
    digests = [hashlib.md5(usedforsecurity=False) for _ in range(count)]
    for blocks in rows:
        for digest, block in zip(digests, blocks, strict=True):
            digest.update(block)
    return [digest.hexdigest() for digest in digests]


def sha256_kernel() -> Kernel | None:
    """Return the kernel that computes several SHA-256 at once, or None if hashlib must do it."""
    if (library := _kernels()) is None:
        return None
    from gradsharding_reducer.kernels.sha256 import preferred_kernel

    return preferred_kernel(library)


def _kernels() -> ctypes.CDLL | None:
    from gradsharding_reducer.kernels import library

    with suppress(ValueError):  # an invalid setting for reducers must not fail a transfer
        return library()
    return None
