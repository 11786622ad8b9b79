"""Compare a site's time to encode, to patch and to mask a BF16 model with that of a Git revision.

    python benchmarks/site_threads.py    # about two minutes and 4 GB of disk; needs idle cores

Each step runs alone in a new process, on files in the page cache, and without a store. The versions alternate, and the
median of the paired ratios is reported. The run fails if any two outputs differ in a byte.
"""

from __future__ import annotations

import json
import os
import signal
import tempfile
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

import numpy as np
from harness import measured
from harness.arguments import parser_for, positive, writable_directory
from harness.backend import ROOT
from harness.machine import require_kernels

from gradsharding.formats import safetensors
from gradsharding.formats.metadata.patch import PatchTarget, describe
from gradsharding.model_files.compressing import DeltaRules, encode_delta
from gradsharding.model_files.deltas import encoded_update
from gradsharding.model_files.locating import locate
from gradsharding.model_files.reading import stored_tensors
from gradsharding.model_files.writing import TensorToWrite, update_header, write_update
from gradsharding_reducer import kernels
from suites.micro import site_step
from suites.micro.recording import add_output_option, record, save
from suites.micro.round_cpu import export, interpreter

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

REVISION = "db02e346"
WIDTH = 4096
ROWS_PER_MIB = (1 << 20) // (2 * WIDTH)
MATRIX_MIB = 16


def model(matrix: NDArray[np.float32], mib: int) -> list[TensorToWrite]:
    """Return BF16 layers of ``mib`` MiB in total, each with this matrix and a small vector."""
    values = (matrix.view(np.uint32) >> 16).astype("<u2")
    tensors = []
    for number, start in enumerate(range(0, mib, MATRIX_MIB)):
        rows = values[: (mib - start) * ROWS_PER_MIB]
        for name, array in (("weight", rows), ("bias", rows[0, :512])):
            data = array.reshape(-1).view(np.uint8).data
            tensors.append(TensorToWrite(f"layers.{number}.{name}", "BF16", array.shape, [data]))
    return tensors


def write_inputs(folder: Path, mib: int) -> None:
    """Write the files that the steps read."""
    random = np.random.default_rng(0)
    shape = (min(mib, MATRIX_MIB) * ROWS_PER_MIB, WIDTH)
    weights = random.standard_normal(shape, np.float32) / 50
    before = model(weights, mib)
    after = model(weights + random.standard_normal(shape, np.float32) / 1000, mib)
    base = write_update(folder / site_step.BASE, before, None)
    trained = write_update(folder / site_step.TRAINED, after, None)
    residual = folder / site_step.RESIDUAL
    for _ in encode_delta(trained, base, DeltaRules("int8"), next_residual=residual).chunks:
        pass
    with residual.open("rb") as file:
        os.fsync(file.fileno())  # or the system would write it out during a measurement
    start = stored_tensors(locate(base, safetensors).headers)
    steps, encodings = encoded_update(after, start, "int8")
    target = describe(PatchTarget(base.name, "etag", update_header(before, {})))
    write_update(folder / site_step.PATCH, steps, None, encodings | target)


def run_step(python: str, step: str, folder: Path) -> dict[str, Any]:
    """Run a step with one version, and return its report with the peak of its resident memory."""
    try:
        finished = measured.run([python, "-I", site_step.__file__, step, str(folder)])
    except measured.RunFailedError as error:
        raise SystemExit(f"{step}: {error}") from None
    report: dict[str, Any] = json.loads(finished.stdout)
    if report["kernels"] != kernels.name():
        raise SystemExit(
            "The revision cannot load the working tree's kernels, whose sources have changed. "
            "Choose a later --revision, or set GRADSHARDING_KERNELS=numpy for both versions."
        )
    return report | {"rss_bytes": finished.rss_bytes}


def compare(pythons: Sequence[str], step: str, folder: Path, repeats: int) -> dict[str, Any]:
    """Return the medians of the revision and the working tree, and the ratios of their paired times."""
    runs: tuple[list[dict[str, Any]], list[dict[str, Any]]] = ([], [])
    for repeat in range(repeats):
        for side in (1, 0) if repeat % 2 else (0, 1):
            runs[side].append(run_step(pythons[side], step, folder))
    if len({tuple(run["digests"]) for side in runs for run in side}) > 1:
        raise SystemExit(f"{step}: the outputs differ.")
    figures = ("seconds", "cpu_seconds", "rss_bytes")
    old, new = ({name: median(run[name] for run in side) for name in figures} for side in runs)
    ratios = [after["seconds"] / before["seconds"] for before, after in zip(*runs, strict=True)]
    return {"revision": old, "current": new, "ratios": ratios}


def main() -> int:
    """Print a line per step, and save the run."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--revision", default=REVISION, help=f"Git revision to compare with (default: {REVISION})")
    add("--mib", type=positive, default=512, help="size of the BF16 model in MiB (default: 512)")
    add("--repeats", type=positive, default=7, metavar="K", help="repetitions (default: 7)")
    add("--folder", type=writable_directory, metavar="DIR", help="directory for the model files")
    add_output_option(parser)
    options = parser.parse_args()
    require_kernels()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Remove the files on termination.
    results = {}
    with tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as name:
        folder = Path(name).resolve()
        sources = (export(options.revision, folder / "revision"), ROOT)
        pythons = [interpreter(source, folder / f"venv-{n}") for n, source in enumerate(sources)]
        write_inputs(folder, options.mib)
        for step in site_step.STEPS:
            row = results[step] = compare(pythons, step, folder, options.repeats)
            print(
                f"{step}: {row['revision']['seconds']:.2f} s at {options.revision}, "
                f"{row['current']['seconds']:.2f} s in the working tree, "
                f"ratio {median(row['ratios']):.2f}, same bytes",
                flush=True,
            )
    settings = {name: getattr(options, name) for name in ("revision", "mib", "repeats")}
    is_default = all(value == parser.get_default(name) for name, value in settings.items())
    save("site_threads", record(results, **settings), options.output, is_default)
    return 0
