"""Measure training loops that take part with `gradsharding.training.Site`.

    python -m benchmarks site_training
    python -m benchmarks site_training --only share
    python -m benchmarks site_training --quick

The parts are `share` (how much of the time three sites train without overlap, and with NVFlare; needs idle
cores and `make nvflare`), `overlap` (the same with overlap; needs idle cores),
`memory` (what `Site` adds to a process with a large model) and `loss` (DistilGPT2 on three
texts, with overlap, without it and with `join`). All need `make torch`. Each part replaces its own published figures,
unless --quick or --output is given.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from harness.arguments import parser_for, writable_directory
from harness.backend import ROOT
from harness.machine import require_kernels
from reporting.pages import render
from suites.micro.recording import add_output_option, record, save_parts
from suites.sites import memory, share
from suites.sites.pytorch import torch_command

NAME = "site_training"


@dataclass(frozen=True)
class Setting:
    """The workloads of the parts."""

    share_mib: int = 256
    training_seconds: float = 60
    memory_mib: int = 1024
    rounds: int = 5
    steps: int = 6
    held_out_passages: int = 16


QUICK = Setting(
    share_mib=8, training_seconds=2, memory_mib=8, rounds=2, steps=1, held_out_passages=1
)


def _measure_share(names: tuple[str, ...], setting: Setting, folder: Path) -> dict[str, Any]:
    systems = {}
    for system in names:
        systems[system] = share.measure(system, setting.share_mib, setting.training_seconds, folder)
        print(f"{system}: {json.dumps(systems[system])}", file=sys.stderr)
    return {"megabits": share.MEGABITS, "systems": systems}


def _measure_memory(setting: Setting, folder: Path) -> dict[str, Any]:
    return {kind: memory.measure(kind, setting.memory_mib, folder) for kind in memory.MODES}


def _measure_loss(setting: Setting, folder: Path) -> dict[str, Any]:
    sizes = map(str, (setting.rounds, setting.steps, setting.held_out_passages))
    command = torch_command("-m", "suites.sites.loss", folder, *sizes)
    with subprocess.Popen(command, cwd=ROOT / "benchmarks", stdout=subprocess.PIPE) as process:
        try:
            output, _ = process.communicate()
        finally:
            process.terminate()
            process.wait()
    if process.returncode:
        raise SystemExit("The training failed: see its output above.")
    return json.loads(output)


PARTS = {
    "share": partial(_measure_share, ("waiting", "nvflare")),
    "overlap": partial(_measure_share, ("overlap",)),
    "memory": _measure_memory,
    "loss": _measure_loss,
}


def main() -> int:
    """Run the selected parts, and print their section of the results page."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--only", choices=PARTS, action="append", help="a part to run; repeatable")
    add("--quick", action="store_true", help="use tiny workloads, to check that the parts run")
    add(
        "--folder",
        type=writable_directory,
        default="/var/tmp",
        help="keep temporary data there; it must be on a disk (default: /var/tmp)",
    )
    add_output_option(parser)
    options = parser.parse_args()
    parts = [part for part in PARTS if part in (options.only or PARTS)]
    for name in ("torch", "nvflare") if "share" in parts else ("torch",):
        if not (ROOT / f".venv-{name}/ready").exists():
            parser.error(f"{name} is not installed: run `make {name}`")
    setting = QUICK if options.quick else Setting()
    require_kernels()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up on termination too.
    runs = []
    for part in parts:
        started = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder:
            results = PARTS[part](setting, Path(folder).resolve())
        runs.append(record(results, part=part, **asdict(setting)))
        print(f"Measured {part} in {time.monotonic() - started:.0f} s", file=sys.stderr)
        save_parts(NAME, runs, options.output, not options.quick)
    print(render(f"micro/{NAME}.md", micro={NAME: runs}))
    return 0
