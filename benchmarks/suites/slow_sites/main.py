"""Train a convolutional network with slow sites under five policies, and compare accuracy against time.

    python -m benchmarks slow_sites
    python -m benchmarks slow_sites --only drop --seconds 120 --folder runs/

Ten `gradsharding join` processes per policy learn scikit-learn's digits. Two sites are five times slower, and the
only ones with the digits 8 and 9. Sites sleep to emulate their speed, so the policies run concurrently on one store.
The times include any wait for a core. Final accuracy is the last minute's mean on 360 held-out digits, with one seed.
"""

from __future__ import annotations

import os
import statistics
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

from harness.arguments import parser_for, positive, writable_directory
from harness.backend import BUCKET
from harness.commands import environment_for
from reporting.pages import render
from suites.micro.recording import add_output_option, record, save
from suites.slow_sites.series import POLICIES, measure
from suites.slow_sites.sites import Setting
from threadpoolctl import threadpool_limits

from gradsharding.store.embedded import EmbeddedStore

if TYPE_CHECKING:
    from collections.abc import Sequence


def compare(names: Sequence[str], setting: Setting, folder: Path) -> dict[str, Any]:
    """Run the policies concurrently, each in a subfolder, and return the run in its stored format."""
    start = threading.Barrier(len(names))

    def run(name: str) -> dict[str, Any]:
        try:
            (folder / name).mkdir()
            return measure(name, setting, store, folder / name, start)
        except BaseException:
            start.abort()
            raise

    loads = []
    with (
        tempfile.TemporaryDirectory(dir=folder) as data,
        EmbeddedStore.start(Path(data)) as store,
        mock.patch.dict(os.environ, environment_for(store), clear=True),
        threadpool_limits(1),
        ThreadPoolExecutor(len(names)) as pool,
    ):
        store.create_bucket(BUCKET)
        futures = {name: pool.submit(run, name) for name in names}
        try:
            while wait(futures.values(), timeout=1).not_done:
                loads.append(os.getloadavg()[0])
        finally:
            start.abort()
    for future in futures.values():  # Report the cause, not the policies that it stopped.
        if not isinstance(future.exception(), threading.BrokenBarrierError):
            future.result()
    policies = {name: future.result() for name, future in futures.items()}
    results = {"load": round(statistics.mean(loads), 1), "policies": policies}
    return record(results, policies=list(names), **asdict(setting))


def main() -> int:
    """Run the policies, and print their table."""
    parser, default = parser_for(__doc__), Setting()
    parser.add_argument(
        "--seconds",
        type=positive,
        default=default.seconds,
        help=f"time budget of each policy (default: {default.seconds})",
    )
    parser.add_argument("--only", choices=POLICIES, action="append", help="a policy to run")
    parser.add_argument(
        "--folder", type=writable_directory, help="keep each policy's logs and HTML report there"
    )
    add_output_option(parser)
    options = parser.parse_args()
    names = [name for name in POLICIES if name in (options.only or POLICIES)]
    setting = Setting(seconds=options.seconds)
    with tempfile.TemporaryDirectory(prefix="gradsharding-") as scratch:
        folder = tempfile.mkdtemp(prefix="slow-sites-", dir=options.folder or scratch)
        run = compare(names, setting, Path(folder).resolve())
    save("slow_sites", run, options.output)
    print(render("micro/_slow_sites_table.md", run=run))
    return 0
