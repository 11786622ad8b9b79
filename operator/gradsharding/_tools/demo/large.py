"""Generate and verify a round in which each update exceeds a reducer's memory."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from gradsharding._shared.update_key import update_key
from gradsharding._tools.demo import averaging
from gradsharding.errors import ObjectGone, RoundFailed, StoreUnreachable
from gradsharding.errors.reason import Reason
from gradsharding.formats.safetensors import PYTORCH

if TYPE_CHECKING:
    from collections.abc import Sequence

    from _typeshed import WriteableBuffer
    from minio import Minio

    from gradsharding._shared.store import Bucket
    from gradsharding._tools.demo.training import F32

MIB = 1 << 20
PIECE = 4 * MIB
"""Bytes generated, uploaded and verified at a time."""
TENSOR_MIB = 64
PART = 16 * MIB
PARALLEL_UPLOADS = 2

Watch = Callable[[int, int], None]
"""A progress callback that receives (bytes_done, total_bytes)."""


@dataclass(frozen=True, slots=True)
class LargeRound:
    """A synthetic workload: ``clients`` deterministic updates of ``mib`` MiB each.

    Each piece is a scaled and shifted slice of one random block, so pieces are distinct and can be
    generated at memory speed.
    """

    clients: int
    mib: int
    seed: int

    @property
    def examples(self) -> list[int]:
        """Each client's weight."""
        return [100 + 10 * client for client in range(self.clients)]

    @property
    def pieces(self) -> int:
        """The number of pieces per update."""
        return self.mib * MIB // PIECE

    @property
    def total_bytes(self) -> int:
        """The total size of all data sections."""
        return self.clients * self.mib * MIB

    @property
    def disk_bytes(self) -> int:
        """Disk space for all updates and the output, plus 10% for store overhead."""
        return (self.clients + 1) * self.mib * MIB * 11 // 10

    @property
    def in_memory_bytes(self) -> int:
        """Computed memory for unsharded averaging: all updates, a sum and a product."""
        return (self.clients + 2) * self.mib * MIB

    def block(self) -> F32:
        """Generate the random block that all pieces are sliced from."""
        return np.random.default_rng(self.seed).standard_normal(2 * PIECE // 4, np.float32)

    def piece(self, block: F32, client: int, index: int) -> F32:
        """Generate piece ``index`` of a client's data section."""
        start = (7919 * client + 104_729 * index) % (PIECE // 4)
        values = block[start : start + PIECE // 4] * np.float32(1 + client / 8)
        values += np.float32(index / 64 - client)
        return values

    def header(self, client: int) -> bytes:
        """Build the safetensors header, with square layers of 64 MiB."""
        tensors = self.mib // TENSOR_MIB
        metadata = {**PYTORCH, "num_examples": str(self.examples[client])}
        document: dict[str, object] = {"__metadata__": metadata}
        for layer in range(tensors):
            offsets = [layer * TENSOR_MIB * MIB, (layer + 1) * TENSOR_MIB * MIB]
            document[f"layer{layer}.weight"] = {
                "dtype": "F32",
                "shape": [4096, 4096],
                "data_offsets": offsets,
            }
        text = json.dumps(document).encode()
        text += b" " * (-len(text) % 8)
        return len(text).to_bytes(8, "little") + text


def upload(workload: LargeRound, store: Minio, bucket: str, prefix: str, watch: Watch) -> None:
    """Stream each update as a multipart upload with a plain S3 client. Raises StoreUnreachable."""
    from minio.error import MinioException
    from urllib3.exceptions import HTTPError

    block = workload.block()
    total = workload.total_bytes
    for client in range(workload.clients):

        def pieces(client: int = client) -> Iterator[memoryview]:
            yield memoryview(workload.header(client))
            for index in range(workload.pieces):
                watch((client * workload.pieces + index) * PIECE, total)
                yield workload.piece(block, client, index).data.cast("B")

        length = len(workload.header(client)) + workload.pieces * PIECE
        key = update_key(prefix, f"client-{client:02}")
        try:
            stream = io.BufferedReader(_Stream(pieces()), PIECE)
            store.put_object(
                bucket, key, stream, length, part_size=PART, num_parallel_uploads=PARALLEL_UPLOADS
            )
        except (MinioException, HTTPError, OSError) as error:
            raise StoreUnreachable(
                f"Uploading {key!r} to the embedded store failed ({type(error).__name__}). Check whether its disk is full."
            ) from None
    watch(total, total)


class _Stream(io.RawIOBase):
    """A readable file over an iterator of chunks."""

    def __init__(self, chunks: Iterator[memoryview]) -> None:
        self._chunks = chunks
        self._left = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        while not self._left:
            chunk = next(self._chunks, None)
            if chunk is None:
                return 0
            self._left = chunk
        target = memoryview(buffer)
        count = min(len(target), len(self._left))
        target[:count] = self._left[:count]
        self._left = self._left[count:]
        return count


def check(workload: LargeRound, bucket: Bucket, key: str, pieces: Sequence[int]) -> None:
    """Compare pieces of the output with NumPy. Raises RoundFailed (WrongBits) and StoreError."""
    info = bucket.stat(key)
    if info is None:
        raise ObjectGone(f"Output {key!r} no longer exists in bucket {bucket.name!r}.", 404)
    data = 8 + int.from_bytes(bucket.read(key, 0, 8, info.etag), "little")
    block = workload.block()
    for index in pieces:
        stored = np.frombuffer(bucket.read(key, data + index * PIECE, PIECE, info.etag), np.float32)
        values = [workload.piece(block, client, index) for client in range(workload.clients)]
        if not averaging.same_bits(stored, averaging.weighted_mean(values, workload.examples)):
            raise RoundFailed(
                Reason.WRONG_BITS,
                f"the large round's output differs from the NumPy reference in the piece at byte {index * PIECE}",
            )


def sample(workload: LargeRound, count: int) -> list[int]:
    """Choose the first piece, the last piece and ``count`` random pieces."""
    middle = np.random.default_rng(workload.seed).choice(
        workload.pieces, min(count, workload.pieces), replace=False
    )
    return sorted({0, workload.pieces - 1, *(int(index) for index in middle)})
