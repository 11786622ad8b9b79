"""Measure the anonymous memory that ``Site`` adds to a process that holds a model."""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from harness.backend import BUCKET, ROOT
from harness.commands import Commands
from suites.large.model import tensor_count, write_model
from suites.large.series import ROUNDS
from suites.large.usage import INTERVAL_SECONDS, anonymous_bytes
from suites.sites.pytorch import torch_command

from gradsharding.store.embedded import EmbeddedStore

MODES = {"plain": "waiting", "Int8": "overlap"}
"""How the site of each series runs. The second round of Int8 has a residual and a merge."""

_SITE = ROOT / "benchmarks/baselines/large/torch_site.py"
_MODEL = "initial.safetensors"


def measure(kind: str, mib: int, parent: Path) -> dict[str, Any]:
    """Run a series of one invited site. ``kind`` is a key of ``MODES``."""
    options = ["--members=site", "--min-clients=1", f"--rounds={ROUNDS[kind]}"]
    if kind != "plain":
        options.append(f"--compression={kind}")
    with (
        tempfile.TemporaryDirectory(dir=parent) as name,
        EmbeddedStore.start(Path(name) / "store") as store,
        Commands(store, Path(name)) as commands,
    ):
        folder = Path(name)
        store.create_bucket(BUCKET)
        write_model(folder / _MODEL, mib)
        commands.run("init", _MODEL, f"s3://{BUCKET}/large/", *options)
        commands.run("invite", "series.yaml", "site", "--output=site.json")
        commands.start("run", "series.yaml")
        peak = _peak_of_site(commands, folder, MODES[kind])
        before = anonymous_bytes(folder / "before.status")
    return {
        "overlap": MODES[kind] == "overlap",
        "rounds": ROUNDS[kind],
        "largest_tensor_bytes": (mib << 20) // tensor_count(mib),
        "before_bytes": before,
        "added_bytes": peak - before,
    }


def _peak_of_site(commands: Commands, folder: Path, mode: str) -> int:
    site = subprocess.Popen(
        torch_command(_SITE, _MODEL, "site.json", mode),
        cwd=folder,
        env=os.environ | {"TMPDIR": str(folder)},
    )
    commands.enter_context(site)
    commands.callback(site.kill)
    peak = 0
    while site.poll() is None:
        commands.check()
        peak = max(peak, anonymous_bytes(Path(f"/proc/{site.pid}/status")))
        time.sleep(INTERVAL_SECONDS)
    if site.returncode:
        raise SystemExit("The site failed: see its output above.")
    return peak
