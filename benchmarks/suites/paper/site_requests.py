"""Count the requests with which a site uploads an update and downloads a model, on MinIO.

The real client moves a file of each model twice: in the parts and ranges that it chooses on AWS,
and with part_bytes and piece_bytes set to the file's size.
The counts do not depend on the machine's load.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from analysis.table_cells import MODELS
from harness.arguments import parser_for
from harness.backend import BUCKET
from harness.updates import safetensors_header
from suites.micro.recording import add_output_option, record, save
from suites.paper.store import add_minio_option, find_minio, running

from gradsharding._shared.transfer_sizes import PIECE_BYTES, part_size
from gradsharding.client import Store, download, upload

if TYPE_CHECKING:
    from harness.layouts import Layout
    from suites.paper.store import LinkingStore

_MODELS = ("resnet18", "vgg16")
"""Those with published rounds whose file fits one PUT."""
_KEY = "site/update.safetensors"


def count(store: LinkingStore, layout: Layout, folder: Path) -> dict[str, dict[str, int]]:
    """Return one site's requests by price class, with default and with whole-object transfers."""
    file = folder / "update.safetensors"
    header = safetensors_header(layout, examples=1)
    size = len(header) + layout.size
    file.write_bytes(header)
    os.truncate(file, size)  # The values do not matter, and zeros need no disk space.
    # The client would choose smaller parts for MinIO, but the prices are those of AWS.
    default = _transfer(store, file, part_size(size, is_on_aws=True), PIECE_BYTES)
    whole = _transfer(store, file, size, size)
    return {"default": default, "whole": whole}


def _transfer(store: LinkingStore, file: Path, part_bytes: int, piece_bytes: int) -> dict[str, int]:
    server = store.server
    keys = (server.access_key, server.secret_key)
    # A site never downloads its own update, which a store that had found it missing would probe.
    sender, receiver = (
        Store(server.endpoint, BUCKET, *keys, ca_file=str(store.ca_file)) for _ in range(2)
    )
    copy = file.with_name("model.safetensors")
    before = store.traffic(BUCKET)
    upload(file, sender, _KEY, part_bytes=part_bytes, owns_key=True)
    download(receiver, _KEY, copy, piece_bytes=piece_bytes)
    traffic = store.traffic(BUCKET).since(before)
    copy.unlink()
    store.remove(_KEY)
    return {"gets": traffic.gets, "puts": traffic.puts}


def main() -> None:
    """Count the requests for each model, and save them."""
    parser = parser_for(__doc__)
    add_minio_option(parser)
    add_output_option(parser)
    options = parser.parse_args()
    program = find_minio(options.minio)
    results = {}
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-requests-") as folder,
        running(program, Path(folder)) as store,
    ):
        for name in _MODELS:
            results[name] = count(store, MODELS[name].layout, Path(folder))
            print(f"{name}: {results[name]}", flush=True)
    run = record(results)
    # The path of MinIO is private to this machine.
    run["surroundings"]["command"] = "python -m benchmarks site_requests"
    save("site_requests", run, options.output, is_default=True)
