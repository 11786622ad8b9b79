"""Check what a measured round has written. A wrong output ends the run."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING

import numpy as np
from analysis.table_cells import CLIENTS, OURS
from harness.deltas import Deltas
from harness.updates import TOLERANCE, download

from gradsharding_reducer.task import OutputKind

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from analysis.table_cells import Cell
    from harness.deltas import Bytes
    from harness.updates import Workload
    from suites.paper.sample import SampledPlatform

    from gradsharding._shared.store.s3.s3_bucket import S3Bucket

_KINDS = {"model": OutputKind.MODEL, "patch": OutputKind.PATCH, "residual": OutputKind.STATE}
_F32 = np.dtype("<f4")


def check_round(cell: Cell, work: Workload, bucket: S3Bucket, outputs: Sequence[str]) -> None:
    """Check every element of the outputs."""
    if cell.encoding is None:
        # The baselines sum in float32, so their error grows with the number of updates.
        growth = 1 if cell.system in OURS else max(1, work.clients / CLIENTS)
        _require_close(cell, work.error(download(bucket, outputs)), growth)
    elif wrong := Deltas(work, cell.encoding).wrong_outputs(bucket, outputs[0]):
        raise SystemExit(f"{cell} wrote a wrong {' and '.join(wrong)}.")


def check_sample(cell: Cell, work: Workload, platform: SampledPlatform, output: str) -> None:
    """Check every element of the shard that was computed."""
    if cell.encoding is None:
        _check_mean(cell, work, platform, output)
        return
    deltas = Deltas(work, cell.encoding)
    for file, key in deltas.output_keys(output).items():
        kind = _KINDS[file]
        expected = _excerpt(deltas.data(file), platform.computed_range(kind))
        if _checksum(platform.computed_bytes(kind, key)) != _checksum(expected):
            raise SystemExit(f"{cell} wrote a wrong {file}.")


def _check_mean(cell: Cell, work: Workload, platform: SampledPlatform, output: str) -> None:
    computed = platform.computed_range(OutputKind.MODEL)
    element = computed.start // _F32.itemsize
    for data in platform.computed_bytes(OutputKind.MODEL, output):
        found = np.frombuffer(data, _F32)
        exact = work.exact(element, element + found.size)
        _require_close(cell, np.abs(found - exact).max())
        element += found.size
    if element * _F32.itemsize != computed.stop:
        raise SystemExit(f"{cell} wrote too few elements.")


def _require_close(cell: Cell, error: float, growth: float = 1) -> None:
    if not error <= growth * TOLERANCE["F32"]:
        raise SystemExit(f"{cell} differs from the float64 mean by {error:.1e}.")


def _excerpt(pieces: Iterable[Bytes], wanted: range) -> Iterator[Bytes]:
    offset = 0
    for piece in pieces:
        if offset >= wanted.stop:
            return
        yield piece[max(0, wanted.start - offset) : wanted.stop - offset]
        offset += len(piece)


def _checksum(pieces: Iterable[bytes | Bytes]) -> int:
    checksum = 0
    for piece in pieces:
        checksum = zlib.crc32(piece, checksum)
    return checksum
