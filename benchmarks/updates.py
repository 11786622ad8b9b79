"""Updates in a store, in each of the forms that a system reads, and the mean that they must give.

A workload is N clients of one model. Their values come from a few random models, which the clients
share in turns, while their weights are their own. Ours, Flower and NVFlare read one safetensors
object of each client. The paper's functions and the trees read flat ``.npy`` objects, of which
there is one for each *random model*: clients that share a model share its objects, which spares the
disk, and favours the baselines where the machine caches.

A random model is ``PERIOD`` random numbers over and over, so that gigabytes are made and checked as
fast as they are copied.
"""

from __future__ import annotations

import io
import itertools
import json
import urllib.request
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
import urllib3

from gradsharding.store import Completion

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from layouts import Layout
    from numpy.typing import NDArray

    from gradsharding.store.s3 import S3Bucket

RANDOM_MODELS = 4
NPY_HEADER = 128
"""Bytes before the elements of a flat ``.npy``, as numpy writes it."""

PERIOD = 4_000_037
"""Elements after which a random model repeats. It is a prime, so that no shard, part or block that
lands in the place of another has that one's values."""

_PART = 16 << 20
_TILE = 1 << 20
"""Elements that are uploaded, and that are checked, at once."""

_LIFETIME = timedelta(hours=6)

_UNTIL_THERE_IS_ROOM = urllib3.Retry(
    12, connect=2, status_forcelist=[500], backoff_factor=0.5, backoff_max=10, raise_on_status=False
)
"""85 seconds. SeaweedFS looks at its disk once a minute: one that was nearly full refuses for so long
after a bucket was removed."""


@dataclass(frozen=True)
class Workload:
    """N clients of one model in a bucket, below ``prefix``."""

    layout: Layout
    clients: int
    prefix: str = "work"

    @property
    def name(self) -> str:
        """As the page names it."""
        return f"{self.layout.name}, {self.layout.mebibytes} MiB, N={self.clients}"

    @property
    def weights(self) -> list[int]:
        """Examples of each client, all different."""
        return [100 + 37 * client for client in range(self.clients)]

    @property
    def distinct(self) -> int:
        """How many random models there are."""
        return min(RANDOM_MODELS, self.clients)

    @property
    def updates_prefix(self) -> str:
        """Below it are the clients' safetensors objects."""
        return f"{self.prefix}/updates/"

    def update_keys(self) -> list[str]:
        """The safetensors object of each client."""
        return [f"{self.updates_prefix}{client:05}.safetensors" for client in range(self.clients)]

    def whole_keys(self) -> list[str]:
        """The flat ``.npy`` of each client."""
        return [f"{self.prefix}/whole/{c % self.distinct}.npy" for c in range(self.clients)]

    def shard_keys(self, shards: int) -> list[list[str]]:
        """For each shard the ``.npy`` of each client."""
        return [
            [
                f"{self.prefix}/shards-{shards}/{c % self.distinct}-{s}.npy"
                for c in range(self.clients)
            ]
            for s in range(shards)
        ]

    def model(self, number: int) -> NDArray[np.float32]:
        """All values of one random model."""
        return self.values(number, 0, self.layout.elements)

    def values(self, number: int, start: int, end: int) -> NDArray[np.float32]:
        """Elements of one random model, whatever its size."""
        return _repeating(_random_period(number), start, end)

    def parts(
        self, number: int, start: int = 0, end: int | None = None
    ) -> Iterator[NDArray[np.float32]]:
        """Elements of one random model in pieces, as they are uploaded."""
        end = self.layout.elements if end is None else end
        for at in range(start, end, _PART):
            yield self.values(number, at, min(at + _PART, end))

    def cuts(self, shards: int) -> list[tuple[int, int]]:
        """Where the paper's clients cut their updates: M pieces of nearly the same length."""
        edges = [self.layout.elements * s // shards for s in range(shards + 1)]
        return list(itertools.pairwise(edges))

    def upload_updates(self, bucket: S3Bucket) -> None:
        """Write what ours, Flower and NVFlare read."""
        for client, (key, weight) in enumerate(zip(self.update_keys(), self.weights, strict=True)):
            header = safetensors_header(self.layout, weight)
            put(bucket, key, header, self.parts(client % self.distinct))

    def upload_whole(self, bucket: S3Bucket) -> None:
        """Write what the trees and the parameter server read."""
        for number, key in enumerate(self.whole_keys()[: self.distinct]):
            put(bucket, key, npy_header(self.layout.elements), self.parts(number))

    def upload_shards(self, bucket: S3Bucket, shards: int) -> None:
        """Write what the paper's functions read: each update in M pieces."""
        keys = self.shard_keys(shards)
        for number in range(self.distinct):
            for (start, end), of_shard in zip(self.cuts(shards), keys, strict=True):
                header = npy_header(end - start)
                put(bucket, of_shard[number], header, self.parts(number, start, end))

    def upload(self, bucket: S3Bucket, form: str) -> None:
        """Write one form of all updates: ``updates``, ``whole`` or ``shards-M``."""
        if form == "updates":
            self.upload_updates(bucket)
        elif form == "whole":
            self.upload_whole(bucket)
        else:
            self.upload_shards(bucket, int(form.removeprefix("shards-")))

    def form_bytes(self, form: str) -> int:
        """What one form of all updates takes in the store, but for its headers."""
        return self.layout.size * (self.clients if form == "updates" else self.distinct)

    def error(self, mean: Iterable[NDArray[np.float32]]) -> float:
        """The largest absolute difference from the mean in float64. The mean comes in pieces of
        any length, one after another."""
        largest, at = 0.0, 0
        for piece in mean:
            for start in range(0, piece.size, _TILE):
                found = piece[start : start + _TILE]
                if at + found.size <= self.layout.elements:
                    exact = self.exact(at, at + found.size)
                    largest = max(largest, float(np.abs(found - exact).max()))
                at += found.size
        if at != self.layout.elements:
            raise ValueError(f"the mean has {at} elements, not {self.layout.elements}")
        return largest

    def exact(self, start: int, end: int) -> NDArray[np.float64]:
        """Elements of the weighted mean in float64."""
        shares = tuple(sum(self.weights[n :: self.distinct]) for n in range(self.distinct))
        return _repeating(_mean_period(shares), start, end)


@cache
def _random_period(number: int) -> NDArray[np.float32]:
    return np.random.default_rng(number).standard_normal(PERIOD, np.float32) * np.float32(0.05)


@lru_cache(maxsize=1)
def _mean_period(weights: tuple[int, ...]) -> NDArray[np.float64]:
    return weighted_mean(map(_random_period, range(len(weights))), weights)


def _repeating(period: NDArray[Any], start: int, end: int) -> NDArray[Any]:
    """Elements ``[start, end)`` of a period that follows itself for ever."""
    begins = range(start - start % PERIOD, end, PERIOD)
    return np.concatenate([period[max(0, start - begin) : end - begin] for begin in begins])


def weighted_mean(
    models: Iterable[NDArray[np.float32]], weights: Sequence[int]
) -> NDArray[np.float64]:
    """In float64: what every system's result is held against."""
    pairs = zip(models, weights, strict=True)
    return sum(model.astype(np.float64) * weight for model, weight in pairs) / sum(weights)


def safetensors_header(layout: Layout, examples: int) -> bytes:
    """The length and the JSON that an update of this layout begins with, padded to 64 bytes."""
    entries: dict[str, object] = {"__metadata__": {"num_examples": str(examples)}}
    at = 0
    for name, shape in layout.tensors:
        end = at + 4 * int(np.prod(shape))
        entries[name] = {"dtype": "F32", "shape": list(shape), "data_offsets": [at, end]}
        at = end
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-(len(text) + 8) % 64)
    return len(text).to_bytes(8, "little") + text


def npy_header(elements: int) -> bytes:
    """What a flat float32 ``.npy`` begins with."""
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        header, {"descr": "<f4", "fortran_order": False, "shape": (elements,)}
    )
    assert header.tell() == NPY_HEADER
    return header.getvalue()


def put(bucket: S3Bucket, key: str, header: bytes, pieces: Iterable[NDArray[np.float32]]) -> None:
    """Write header and values as one object, each piece as a part, without a copy of all of it."""
    upload = bucket.create_upload(key)
    etags = {}
    with urllib3.PoolManager(retries=_UNTIL_THERE_IS_ROOM) as pool:
        for number, values in enumerate(pieces, start=1):
            body = b"".join([header if number == 1 else b"", memoryview(values).cast("B")])
            url = bucket.presign_part(key, upload, number, _LIFETIME)
            answer = pool.request("PUT", url, body=body)
            if answer.status != 200:
                raise SystemExit(
                    f"The store refused part {number} of {key} ({answer.status}): see that its disk has room, and run this again."
                )
            etags[number] = answer.headers["ETag"].strip('"')
    if bucket.complete_upload(key, upload, etags) is not Completion.COMPLETED:
        raise SystemExit(f"The store did not complete the upload of {key}.")


def download(bucket: S3Bucket, keys: Sequence[str]) -> Iterator[NDArray[np.float32]]:
    """The elements of one or several objects, each ``.npy`` or safetensors, in pieces."""
    for key in keys:
        with urllib.request.urlopen(bucket.presign_get(key, None, _LIFETIME)) as answer:
            begin = answer.read(8)
            npy = begin[:6] == b"\x93NUMPY"
            answer.read(NPY_HEADER - 8 if npy else int.from_bytes(begin, "little"))
            while data := answer.read(4 * _TILE):
                yield np.frombuffer(data, "<f4")


def read_flat(bodies: Sequence[bytes]) -> NDArray[np.float32]:
    """The elements of one or several objects, each ``.npy`` or safetensors, one after another."""
    pieces = []
    for body in bodies:
        npy = body[:6] == b"\x93NUMPY"
        offset = NPY_HEADER if npy else 8 + int.from_bytes(body[:8], "little")
        pieces.append(np.frombuffer(body, "<f4", offset=offset))
    return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)
