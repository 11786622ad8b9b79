"""Generate and upload updates in each system's format, and check results against the exact mean.

A workload is N clients of one model. Clients have distinct weights but share a few random models.
GradsSharding, Flower and NVFlare read one safetensors object per client. The other systems read one flat
``.npy`` object per random model, which saves disk space and favors them through the page cache.

A random model repeats ``PERIOD`` values, so gigabytes can be generated and checked at copying speed.
"""

from __future__ import annotations

import hashlib
import io
import itertools
import json
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

import ml_dtypes
import numpy as np
import urllib3
from harness import layouts

from gradsharding._shared.store import Completion

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from harness.layouts import Layout
    from numpy.typing import NDArray

    from gradsharding._shared.store.s3.s3_bucket import S3Bucket

RANDOM_MODELS = 4
NPY_HEADER = 128
"""The header length of a flat ``.npy`` file, in bytes."""

PERIOD = 4_000_037
"""The elements after which a random model repeats. It is prime, so a misplaced shard, part or block never
has the right values by accident."""

TOLERANCE = {"F32": 1e-6, "BF16": 2e-3}
"""The largest accepted error. It allows for float32 sums, and for rounding to BF16 at every level of a tree."""

NPY_DESCR = {"F32": "<f4", "BF16": "<u2"}
"""``.npy`` has no BF16, so its bits are stored as integers."""

_NUMPY = {"F32": np.dtype("<f4"), "BF16": np.dtype(ml_dtypes.bfloat16)}
_CONCURRENT_UPLOADS = 3
_PART = 16 << 20
_TILE = 1 << 20
"""The number of elements that are downloaded and checked at a time."""

URL_LIFETIME = timedelta(hours=6)

_DISK_FULL_RETRY = urllib3.Retry(
    12, connect=2, status_forcelist=[500], backoff_factor=0.5, backoff_max=10, raise_on_status=False
)
"""Retry for 85 seconds. SeaweedFS checks its free space once a minute, so it can reject writes for that
long after a bucket is removed."""


@dataclass(frozen=True)
class Workload:
    """N clients of one model, stored under ``prefix``."""

    layout: Layout
    clients: int
    prefix: str = "work"

    @property
    def name(self) -> str:
        """Return the name used in result files and tables."""
        return f"{self.layout.name}, {self.layout.mebibytes} MiB, N={self.clients}"

    @property
    def weights(self) -> list[int]:
        """Return each client's number of examples. All are distinct."""
        return [100 + 37 * client for client in range(self.clients)]

    @property
    def distinct(self) -> int:
        """Return the number of random models."""
        return min(RANDOM_MODELS, self.clients)

    @property
    def updates_prefix(self) -> str:
        """Return the prefix of the safetensors objects."""
        return f"{self.prefix}/updates/".removeprefix("/")

    def update_keys(self) -> list[str]:
        """Return each client's safetensors key."""
        return [f"{self.updates_prefix}{client:05}.safetensors" for client in range(self.clients)]

    def whole_keys(self) -> list[str]:
        """Return each client's flat ``.npy`` key."""
        return [f"{self.prefix}/whole/{c % self.distinct}.npy" for c in range(self.clients)]

    def shard_keys(self, shards: int) -> list[list[str]]:
        """Return each client's ``.npy`` key, by shard."""
        return [
            [
                f"{self.prefix}/shards-{shards}/{c % self.distinct}-{s}.npy"
                for c in range(self.clients)
            ]
            for s in range(shards)
        ]

    def model(self, number: int) -> NDArray[np.float32]:
        """Return all values of one random model."""
        return self.values(number, 0, self.layout.elements)

    def values(self, number: int, start: int, end: int) -> NDArray[np.float32]:
        """Return a range of one random model, in the layout's dtype."""
        return _repeating(_random_period(number, self.layout.dtype), start, end)

    def parts(
        self, number: int, start: int = 0, end: int | None = None
    ) -> Iterator[NDArray[np.float32]]:
        """Yield a range of one random model in upload parts."""
        end = self.layout.elements if end is None else end
        for at in range(start, end, _PART):
            yield self.values(number, at, min(at + _PART, end))

    def cuts(self, shards: int) -> list[tuple[int, int]]:
        """Return the element ranges of the paper's shards, which have nearly equal lengths."""
        edges = [self.layout.elements * s // shards for s in range(shards + 1)]
        return list(itertools.pairwise(edges))

    def upload_updates(self, bucket: S3Bucket, skip: int = 0, dtype: str | None = None) -> None:
        """Upload one safetensors object per client, except for the first ``skip`` clients.

        ``dtype`` only relabels the elements and must be as wide as the layout's.
        """
        keys, weights = self.update_keys(), self.weights

        def upload(client: int) -> None:
            header = safetensors_header(self.layout, weights[client], dtype)
            put(bucket, keys[client], header, self.parts(client % self.distinct))

        _concurrently(upload, range(skip, self.clients))

    def upload_whole(self, bucket: S3Bucket) -> None:
        """Upload the objects for the trees and the parameter server."""
        keys = self.whole_keys()
        header = npy_header(self.layout.elements, NPY_DESCR[self.layout.dtype])
        _concurrently(lambda n: put(bucket, keys[n], header, self.parts(n)), range(self.distinct))

    def upload_shards(self, bucket: S3Bucket, shards: int) -> None:
        """Upload the pre-split objects for the paper's baseline."""
        keys = self.shard_keys(shards)

        def upload(number: int) -> None:
            for (start, end), of_shard in zip(self.cuts(shards), keys, strict=True):
                header = npy_header(end - start)
                put(bucket, of_shard[number], header, self.parts(number, start, end))

        _concurrently(upload, range(self.distinct))

    def upload(self, bucket: S3Bucket, form: str) -> None:
        """Upload all updates in one format: ``updates``, ``whole`` or ``shards-M``."""
        if form == "updates":
            self.upload_updates(bucket)
        elif form == "whole":
            self.upload_whole(bucket)
        else:
            self.upload_shards(bucket, int(form.removeprefix("shards-")))

    def form_bytes(self, form: str) -> int:
        """Return the stored size of one format, excluding headers."""
        return self.layout.size * (self.clients if form == "updates" else self.distinct)

    def error(self, mean: Iterable[NDArray[np.float32]]) -> float:
        """Return the largest absolute difference from the float64 mean. ``mean`` holds consecutive chunks."""
        largest, at = 0.0, 0
        for piece in mean:
            for start in range(0, piece.size, _TILE):
                found = piece[start : start + _TILE]
                if at + found.size <= self.layout.elements:
                    exact = self.exact(at, at + found.size)
                    largest = float(np.abs(found - exact).max(initial=largest))  # Keeps a NaN.
                at += found.size
        if at != self.layout.elements:
            raise ValueError(f"the mean has {at} elements, not {self.layout.elements}")
        return largest

    def exact(self, start: int, end: int) -> NDArray[np.float64]:
        """Return a range of the weighted mean in float64."""
        shares = tuple(sum(self.weights[n :: self.distinct]) for n in range(self.distinct))
        return _repeating(_mean_period(shares, self.layout.dtype), start, end)


def _concurrently(upload: Callable[[int], None], numbers: Iterable[int]) -> None:
    """Run several uploads at a time, because a single one leaves a core idle."""
    with ThreadPoolExecutor(_CONCURRENT_UPLOADS) as pool:
        list(pool.map(upload, numbers))


@cache
def _random_period(number: int, dtype: str) -> NDArray[Any]:
    values = np.random.default_rng(number).standard_normal(PERIOD, np.float32) * np.float32(0.05)
    return values.astype(_NUMPY[dtype], copy=False)


@lru_cache(maxsize=1)
def _mean_period(weights: tuple[int, ...], dtype: str) -> NDArray[np.float64]:
    return weighted_mean((_random_period(n, dtype) for n in range(len(weights))), weights)


def _repeating(period: NDArray[Any], start: int, end: int) -> NDArray[Any]:
    """Return elements ``[start, end)`` of an endlessly repeated period."""
    begins = range(start - start % PERIOD, end, PERIOD)
    return np.concatenate([period[max(0, start - begin) : end - begin] for begin in begins])


def workload_named(name: str) -> Workload:
    """Return the workload with this ``Workload.name``. Raises KeyError for an unknown model."""
    layout = layouts.compared_models()[name.partition(",")[0]]
    return Workload(layout, int(name.rpartition("=")[2]))


def weighted_mean(
    models: Iterable[NDArray[np.float32]], weights: Sequence[int]
) -> NDArray[np.float64]:
    """Return the float64 reference for all systems."""
    pairs = zip(models, weights, strict=True)
    return sum(model.astype(np.float64) * weight for model, weight in pairs) / sum(weights)


def safetensors_header(layout: Layout, examples: int, dtype: str | None = None) -> bytes:
    """Return the length prefix and JSON header of an update, padded to a multiple of 64 bytes."""
    entries: dict[str, object] = {"__metadata__": {"num_examples": str(examples)}}
    at = 0
    for name, shape in layout.tensors:
        end = at + layouts.ELEMENT_BYTES[layout.dtype] * int(np.prod(shape))
        entries[name] = {
            "dtype": dtype or layout.dtype,
            "shape": list(shape),
            "data_offsets": [at, end],
        }
        at = end
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-(len(text) + 8) % 64)
    return len(text).to_bytes(8, "little") + text


def npy_header(elements: int, descr: str = "<f4") -> bytes:
    """Return the header of a flat ``.npy`` file."""
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        header, {"descr": descr, "fortran_order": False, "shape": (elements,)}
    )
    assert header.tell() == NPY_HEADER
    return header.getvalue()


def put(bucket: S3Bucket, key: str, header: bytes, pieces: Iterable[NDArray[Any]]) -> None:
    """Upload a header and values as one object, with one multipart part per piece."""
    upload = bucket.create_upload(key)
    etags = {}
    with urllib3.PoolManager(retries=_DISK_FULL_RETRY) as pool:
        for number, values in enumerate(pieces, start=1):
            body = b"".join([header if number == 1 else b"", values.view(np.uint8).data])
            url = bucket.presign_part(key, upload, number, URL_LIFETIME)
            response = pool.request("PUT", url, body=body)
            if response.status != 200:
                raise SystemExit(
                    f"The store rejected part {number} of {key} (HTTP {response.status}). Check its free disk space and try again."
                )
            etags[number] = response.headers["ETag"].strip('"')
    if bucket.complete_upload(key, upload, etags) is not Completion.COMPLETED:
        raise SystemExit(f"The store did not complete the upload of {key}.")


def download(
    bucket: S3Bucket, keys: Sequence[str], dtype: str = "F32"
) -> Iterator[NDArray[np.float32]]:
    """Yield the elements of ``.npy`` or safetensors objects in chunks, widened to float32."""
    for key in keys:
        with urllib.request.urlopen(bucket.presign_get(key, None, URL_LIFETIME)) as response:
            begin = response.read(8)
            npy = begin[:6] == b"\x93NUMPY"
            response.read(NPY_HEADER - 8 if npy else int.from_bytes(begin, "little"))
            while data := response.read(4 * _TILE):
                yield np.frombuffer(data, _NUMPY[dtype]).astype(np.float32, copy=False)


def verified_digest(work: Workload, bucket: S3Bucket, outputs: Sequence[str]) -> str:
    """Return the SHA-256 of the tensor data. Exits unless all outputs have it and are the mean."""
    digests = set()
    for output in outputs:
        digest = hashlib.sha256()
        for values in download(bucket, [output]):
            digest.update(values.data)
        digests.add(digest.hexdigest())
    error = work.error(download(bucket, outputs[:1]))
    if len(digests) > 1 or not error <= TOLERANCE["F32"]:
        raise SystemExit(f"The rounds wrote {len(digests)} outputs, with an error of {error}.")
    return digests.pop()


def read_flat(bodies: Sequence[bytes]) -> NDArray[np.float32]:
    """Concatenate the elements of ``.npy`` or safetensors objects."""
    pieces = []
    for body in bodies:
        npy = body[:6] == b"\x93NUMPY"
        offset = NPY_HEADER if npy else 8 + int.from_bytes(body[:8], "little")
        pieces.append(np.frombuffer(body, "<f4", offset=offset))
    return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)
