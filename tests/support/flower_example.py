"""Run our commands on ``examples/flower_digits``, with the packages of Flower and PyTorch."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.address_check import guarded_path
from support.e2e.waiting import wait_for

ROOT = Path(__file__).parents[2]
APP = ROOT / "examples/flower_digits"
MEMBERS = ("north", "south")
PATIENCE = 900
# PyTorch's environment comes last, so that it adds only what Flower's lacks.
ENVIRONMENTS = (ROOT / ".venv-flower", ROOT / ".venv-torch")

needs_frameworks = pytest.mark.skipif(
    not all((folder / "ready").exists() for folder in ENVIRONMENTS),
    reason="no Flower or PyTorch here: make flower",
)


def app_variables():
    """Return the environment variables with which a process can run the app."""
    packages = [next(folder.glob("lib/python*/site-packages")) for folder in ENVIRONMENTS]
    return {
        "PYTHONPATH": guarded_path(*packages),
        "OMP_NUM_THREADS": "1",
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
    }


def assert_learned(report, members):
    """Check that all three rounds used every member, and that the last model reads digits."""
    assert [row["state"] for row in report["rounds"]] == ["Succeeded"] * 3
    for row in report["rounds"]:
        statuses = {name: client["status"] for name, client in row["clients"].items()}
        assert statuses == dict.fromkeys(members, "Used")
    last = report["evaluations"][-1]
    assert last["round"] == 3
    assert last["metrics"]["accuracy"]["mean"] > 0.9


class Study(ExitStack):
    """The commands of a coordinator and two invited sites. Their output goes to the test's."""

    def __init__(self, folder, endpoint, keys):
        super().__init__()
        self.folder = folder
        self._store_access = {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ACCESS_KEY_ID": keys[0],
            "AWS_SECRET_ACCESS_KEY": keys[1],
        }

    def init_and_invite(self, bucket, *options):
        place = f"s3://{bucket}/digits/"
        arguments = "init", "--flower", APP, place, "--members", ",".join(MEMBERS), *options
        self.finish(self._start(arguments, self._store_access | app_variables()))
        self.finish(
            self._start(("invite", "series.yaml", "--all", "--insecure"), self._store_access)
        )

    def start_coordinator(self):
        """Start ``run``, which can import neither Flower nor PyTorch."""
        return self._start(("run", "series.yaml"), self._store_access)

    def start_site(self, member):
        """Start ``join``, which has an invitation but no credentials."""
        config = f"partition-id={MEMBERS.index(member)} num-partitions={len(MEMBERS)}"
        arguments = "join", "--urls", f"{member}.json", "--flower", APP, "--node-config", config
        return self._start(arguments, app_variables())

    def finish(self, *processes):
        """Wait until all have succeeded, or until one fails."""

        def have_ended():
            statuses = [process.poll() for process in processes]
            assert not any(statuses), statuses
            return None not in statuses

        wait_for("the end of the commands", have_ended, PATIENCE)

    def report(self):
        file = self.folder / "report.json"
        with file.open("w") as output:
            arguments = "report", "series.yaml", "--json"
            self.finish(self._start(arguments, self._store_access, output))
        return json.loads(file.read_text())

    def _start(self, arguments, variables, output=None):
        inherited = {
            name: os.environ[name] for name in os.environ if name not in self._store_access
        }
        process = subprocess.Popen(
            [sys.executable, "-m", "gradsharding", *arguments],
            cwd=self.folder,
            env=inherited | variables,
            stdout=output,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return process
