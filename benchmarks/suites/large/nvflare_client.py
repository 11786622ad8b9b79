"""Measure the memory of an NVFlare client that receives a model and sends it back."""

import contextlib
import os
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from harness.backend import ROOT
from suites.large.model import write_model
from suites.large.usage import INTERVAL_SECONDS, anonymous_bytes
from suites.rounds.frameworks import program, version

ENVIRONMENTS = ("nvflare", "torch")
"""NVFlare's environment has no PyTorch, and NumPy has no BF16."""

_JOB = ROOT / "benchmarks/baselines/large/nvflare_job.py"
_CLIENT_MODULE = b"nvflare.private.fed.app.simulator.simulator_worker"
_SUCCESS = "Aggregated 1/1 results"


def measure(mib: int, folder: Path) -> dict[str, Any]:
    """Run one round in the simulator, which gives the client a process of its own."""
    model = folder / "initial.safetensors"
    write_model(model, mib)
    (packages,) = (ROOT / ".venv-nvflare").glob("lib/*/site-packages")
    path = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(packages))))
    # NVFlare recommends two arenas for a client.
    variables = {"PYTHONPATH": path, "TMPDIR": str(folder), "MALLOC_ARENA_MAX": "2"}
    log = folder / "nvflare.log"
    peak = 0
    with contextlib.ExitStack() as stack:
        simulator = subprocess.Popen(
            [program("torch", "python"), _JOB, model],
            cwd=folder,
            env=os.environ | variables,
            stdout=stack.enter_context(log.open("wb")),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        stack.enter_context(simulator)
        stack.callback(_kill_group, simulator)
        client = None
        while simulator.poll() is None:
            client = client or _find_client(simulator.pid)
            if client:
                peak = max(peak, anonymous_bytes(client / "status"))
            time.sleep(INTERVAL_SECONDS)
    output = log.read_text(errors="replace")
    if simulator.returncode or _SUCCESS not in output or not peak:
        raise SystemExit(f"NVFlare did not finish its round:\n{output[-3000:]}")
    return {
        "version": version("nvflare"),
        "mib": mib,
        "anonymous_bytes": peak,
        "import_bytes": anonymous_bytes(folder / "imports.status"),
    }


def _kill_group(simulator: subprocess.Popen[bytes]) -> None:
    """Stop an interrupted simulator and its server. The client ends when its parent has."""
    if simulator.poll() is None:
        os.killpg(simulator.pid, signal.SIGKILL)


def _find_client(pid: int) -> Path | None:
    """Return the ``/proc`` folder of the client among a process's descendants, if it has started."""
    process = Path(f"/proc/{pid}")
    with contextlib.suppress(OSError):  # A thread or a process has ended.
        if _CLIENT_MODULE in (process / "cmdline").read_bytes():
            return process
        for thread in (process / "task").iterdir():
            for child in (thread / "children").read_text().split():
                if client := _find_client(int(child)):
                    return client
    return None
