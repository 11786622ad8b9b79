"""Measure the memory and disk space of sites that exchange a large BF16 model as shards.

    python -m benchmarks large_model
    python -m benchmarks large_model --only largest
    python -m benchmarks large_model --mib 8 --output run.json

The parts are `plain`, `Int8` and `secure` (a series of three invited sites each) and `nvflare` (one NVFlare client;
needs `make nvflare torch`). The part `largest` (one plain round of one site) runs only if you name it. With the default
workload, each part replaces its own published figures.
"""

import shutil
import signal
import sys
import tempfile
import time
from argparse import ArgumentTypeError
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from harness.arguments import parser_for, positive, writable_directory
from harness.machine import require_kernels
from reporting.pages import render
from suites.large import nvflare_client
from suites.large.series import ROUNDS, Series, measure
from suites.micro.recording import add_output_option, record, save_parts
from suites.rounds.frameworks import program

NAME = "large_model"
DEFAULT_PARTS = (*ROUNDS, "nvflare")
PARTS = (*DEFAULT_PARTS, "largest")

_MODELS_ON_DISK = {
    "plain": 14,
    "Int8": 30,
    "secure": 23,
    "nvflare": 5,
    "largest": 5,
}
"""The disk space of each part, for its sites and its store together, in units of its model."""


@dataclass(frozen=True)
class Setting:
    """The workload."""

    mib: int = 1024
    largest_mib: int = 8192

    def mib_of(self, part: str) -> int:
        """Return the size of a part's model."""
        return self.largest_mib if part == "largest" else self.mib


def run(part: str, setting: Setting, parent: str | Path) -> dict[str, Any]:
    """Measure one part, remove its files, and return the run in its stored format."""
    mib = setting.mib_of(part)
    with tempfile.TemporaryDirectory(prefix="gradsharding-", dir=parent) as name:
        folder = Path(name).resolve()
        if part == "nvflare":
            results = nvflare_client.measure(mib, folder)
        elif part == "largest":
            series = Series("plain", mib, sites=1, is_verified=False, trainer_options=("--link",))
            results = measure(series, folder)
        else:
            results = measure(Series(part, mib), folder)
    return record(results, part=part, **asdict(setting))


def require_space(parts: list[str], setting: Setting, folder: str | Path) -> None:
    """Exit unless the folder's disk can hold each part."""
    free_mib = shutil.disk_usage(folder).free >> 20
    for part in parts:
        needed_mib = _MODELS_ON_DISK[part] * setting.mib_of(part)
        if needed_mib > free_mib:
            raise SystemExit(
                f"The part {part} needs {needed_mib:,} MiB in {folder}, but {free_mib:,} MiB are "
                "free. Free some space, or choose another disk with --folder."
            )


def main() -> int:
    """Run the selected parts, and print their section of the results page."""
    parser = parser_for(__doc__)
    default = Setting()
    add = parser.add_argument
    add("--only", choices=PARTS, action="append", help="a part to run; repeatable")
    for flag, size, meaning in (
        ("--mib", default.mib, "model size"),
        ("--largest-mib", default.largest_mib, "model size for `largest`"),
    ):
        add(flag, type=_power_of_two, default=size, help=f"{meaning} (default: {size})")
    add(
        "--folder",
        type=writable_directory,
        default="/var/tmp",
        help="keep temporary data there; it must be on a disk (default: /var/tmp)",
    )
    add_output_option(parser)
    options = parser.parse_args()
    parts = [part for part in PARTS if part in (options.only or DEFAULT_PARTS)]
    if "nvflare" in parts:
        for name in nvflare_client.ENVIRONMENTS:
            if not program(name, "python").exists():
                parser.error(f"{name} is not installed: run `make {name}`, or use --only")
    setting = Setting(options.mib, options.largest_mib)
    require_kernels()
    require_space(parts, setting, options.folder)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up on termination too.
    runs = []
    for part in parts:
        started = time.monotonic()
        runs.append(run(part, setting, options.folder))
        print(f"Measured {part} in {time.monotonic() - started:.0f} s", file=sys.stderr)
        save_parts(NAME, runs, options.output, setting == default)
    print(render(f"micro/{NAME}.md", micro={NAME: runs}))
    return 0


def _power_of_two(text: str) -> int:
    number = positive(text)
    if number.bit_count() != 1:
        raise ArgumentTypeError(f"expected a power of two, got {text}")
    return number
