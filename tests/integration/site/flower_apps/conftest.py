"""Run programs in Flower's environment, which ``make flower`` creates or ``TESTS_FLOWER`` names."""

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
FLOWER = ROOT / os.environ.get("TESTS_FLOWER", ".venv-flower")


class FlowerPython:
    """Its interpreter, with this checkout on the path."""

    def __init__(self):
        self.processes = []

    def start(self, folder, *arguments, **variables):
        environment = {
            **os.environ,
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            **variables,
        }
        process = subprocess.Popen(
            [FLOWER / "bin/python", *arguments],
            cwd=folder,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.processes.append(process)
        return process

    def finish(self, process, status=0):
        output, _ = process.communicate(timeout=500)
        assert process.returncode == status, output
        return output

    def run(self, folder, *arguments, status=0, **variables):
        return self.finish(self.start(folder, *arguments, **variables), status)


def install_checkout():
    """Do what an editable install does, because reducers do not inherit PYTHONPATH."""
    (packages,) = FLOWER.glob("lib/*/site-packages")
    link = packages / "gradsharding-checkout.pth"
    paths = f"{ROOT}/operator\n{ROOT}/reducer_image\n"
    if not link.exists() or link.read_text() != paths:
        link.write_text(paths)


@pytest.fixture(scope="module")
def python():
    if not (FLOWER / "ready").exists():
        pytest.skip("Flower is missing: run make flower")
    install_checkout()
    interpreter = FlowerPython()
    yield interpreter
    for process in interpreter.processes:
        with process:
            process.kill()
