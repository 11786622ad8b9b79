"""Start NVFlare's simulator and a Flower deployment, each with its FedAvg and default settings."""

from __future__ import annotations

import os
import shutil
import subprocess
from typing import TYPE_CHECKING

from baselines.rounds.workload import QUANTIZER_VARIABLE, SITES
from harness.backend import ROOT
from suites.rounds.deployment import HOST, PROGRAMS, free_ports, listens

if TYPE_CHECKING:
    from pathlib import Path

    from suites.rounds.deployment import Deployment

QUANTIZER = "float16"
"""NVFlare's 8-bit and 4-bit quantizers call CUDA, and ``adaquant`` rounds our updates away."""

_FLOWER_PROJECT = """
[project]
name = "whole-round"
version = "1.0.0"
description = "FedAvg without training"
dependencies = []

[tool.flwr.app]
publisher = "gradsharding"

[tool.flwr.app.components]
serverapp = "flower_app:server_app"
clientapp = "flower_app:client_app"
"""


def program(system: str, name: str) -> Path:
    """Return a program of a framework's environment."""
    return ROOT / f".venv-{system}/bin" / name


def version(system: str) -> str:
    """Return the installed version of a framework."""
    package = {"flower": "flwr"}.get(system, system)
    code = f"from importlib.metadata import version; print(version({package!r}))"
    return subprocess.check_output([program(system, "python"), "-c", code], text=True).strip()


def start_nvflare(deployment: Deployment, quantizer: str | None = None) -> None:
    """Start the simulator, which runs each site in a process of its own, connected over TCP."""
    (port,) = free_ports(1)
    links = _addresses(deployment, port)
    paths = [os.environ.get("PYTHONPATH"), str(PROGRAMS)]
    if quantizer is not None:
        # PyTorch's environment comes last, so that it adds only what NVFlare's lacks.
        paths += [packages("nvflare"), packages("torch")]
        deployment.environment |= {QUANTIZER_VARIABLE: quantizer, "HF_HUB_OFFLINE": "1"}
    deployment.environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    deployment.start(program("nvflare", "python"), PROGRAMS / "nvflare_job.py", str(port), *links)


def start_flower(deployment: Deployment) -> None:
    """Start a SuperLink, one SuperNode per site, and the run."""
    app = deployment.folder / "app"
    app.mkdir()
    (app / "pyproject.toml").write_text(_FLOWER_PROJECT)
    for name in ("flower_app.py", "workload.py"):
        shutil.copy(PROGRAMS / name, app)
    port, *node_ports = free_ports(1 + SITES)
    _start_superlink(deployment, port)
    for site, (link, own) in enumerate(zip(_addresses(deployment, port), node_ports, strict=True)):
        _start_supernode(deployment, link, own, f"site={site}")
    deployment.start(program("flower", "flwr"), "run", app, "here", "--stream")


def _start_superlink(deployment: Deployment, port: int) -> None:
    """Start a SuperLink, which ``flwr run`` knows as ``here``, and wait until it listens."""
    home = deployment.folder / "home"
    home.mkdir()
    (home / "config.toml").write_text(
        f'[superlink.here]\naddress = "{HOST}:{port}"\ninsecure = true\n'
    )
    deployment.environment |= {
        "PATH": f"{program('flower', '')}{os.pathsep}{os.environ['PATH']}",
        "FLWR_HOME": str(home),
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
    }
    options = "--insecure", f"--port={port}", "--disable-runtime-dependency-installation"
    deployment.start(program("flower", "flower-superlink"), *options)
    deployment.wait_for("the SuperLink", lambda: listens(port))


def _start_supernode(deployment: Deployment, superlink: str, port: int, config: str) -> None:
    """Start a SuperNode, which serves its own ClientApp on ``port``."""
    options = "--insecure", f"--superlink={superlink}", f"--port={port}", f"--node-config={config}"
    deployment.start(program("flower", "flower-supernode"), *options)


def packages(system: str) -> str:
    """Return the folder of the packages in a framework's environment."""
    code = "import sysconfig; print(sysconfig.get_path('purelib'))"
    return subprocess.check_output([program(system, "python"), "-c", code], text=True).strip()


def _addresses(deployment: Deployment, port: int) -> list[str]:
    return [link.removeprefix("http://") for link in deployment.links(f"http://{HOST}:{port}")]


START = {"nvflare": start_nvflare, "flower": start_flower}
