"""Stream Hugging Face checkpoints to a bucket, and check the one that a round wrote.

Nothing is kept on disk or in memory, and the product's parsers and folds are not used.
"""

from __future__ import annotations

import json
from datetime import timedelta
from itertools import chain
from typing import TYPE_CHECKING, Any

import urllib3
from harness.layouts import ELEMENT_BYTES
from harness.real_models import INDEX, Checkpoint, data_bytes, file_start
from suites.full_size.values import WEIGHTS, Values

if TYPE_CHECKING:
    from harness.layouts import Layout
    from harness.real_models import Header

    from gradsharding._shared.store.bucket import Bucket

UPDATES = "updates/"
OUTPUT = "model/"
_MAX_FILE_BYTES = 5 * 10**9
_URL_LIFETIME = timedelta(hours=1)
_TIMEOUT_SECONDS = 600


class Checkpoints:
    """The sites' updates and the output, which all have the same files."""

    def __init__(self, bucket: Bucket, layout: Layout) -> None:
        self._bucket = bucket
        self._layout = layout
        self._values = Values(layout)
        # Even a small model gets several files.
        self._checkpoint = Checkpoint(layout, min(_MAX_FILE_BYTES, layout.size // 2))
        self.files = self._checkpoint.files

    def upload(self, site: str) -> None:
        """Upload a site's files, and then their index."""
        folder = f"{UPDATES}{site}/"
        for file, header in self.files.items():
            self._upload_file(site, folder + file, header)
        self._bucket.put(folder + INDEX, self._checkpoint.index(WEIGHTS[site]))

    def check_output(self) -> int:
        """Compare every element with NumPy's mean, and return their number. Exits if one differs."""
        index = json.loads(self._bucket.get(OUTPUT + INDEX) or "{}")
        if index.get("weight_map") != self._checkpoint.weight_map:
            raise SystemExit(f"{OUTPUT}{INDEX} does not list the updates' tensors and files.")
        size = sum(self._check_file(OUTPUT + file, header) for file, header in self.files.items())
        return size // ELEMENT_BYTES[self._layout.dtype]

    def _upload_file(self, site: str, key: str, header: Header) -> None:
        start = file_start(header)
        size = len(start) + data_bytes(header)
        body = chain([start], *(self._values.update(site, name) for name in header))
        self._request("PUT", key, body=body, headers={"Content-Length": str(size)})

    def _check_file(self, key: str, expected: Header) -> int:
        with self._request("GET", key, preload_content=False) as response:
            header = json.loads(response.read(int.from_bytes(response.read(8), "little")))
            header.pop("__metadata__", None)
            if header.keys() != expected.keys():
                raise SystemExit(f"{key} has other tensors than the updates' file.")
            position = 0
            for name in sorted(header, key=lambda name: header[name]["data_offsets"]):
                start = position
                for block in self._values.mean(name):
                    if response.read(len(block)) != block:
                        raise SystemExit(f"{key}: {name} is wrong after byte {position - start}.")
                    position += len(block)
                if header[name] != expected[name] | {"data_offsets": [start, position]}:
                    raise SystemExit(f"{key}: {name} has the wrong header {header[name]}.")
            if response.read(1):
                raise SystemExit(f"{key} continues after its last tensor.")
        return position

    def _request(self, method: str, key: str, **options: Any) -> urllib3.BaseHTTPResponse:
        # With a presigned URL, neither side has to compute the body's SHA-256.
        url = self._bucket.presign(method, key, _URL_LIFETIME, {})
        response = urllib3.request(method, url, retries=False, timeout=_TIMEOUT_SECONDS, **options)
        if response.status != 200:
            raise SystemExit(f"{method} {key} failed: {response.status} {response.reason}.")
        return response
