"""Run the sites of a series with the code of an earlier release, and check what they saw."""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from support.address_check import guarded_path
from support.e2e.training import CLIENTS, model_key
from support.e2e.waiting import wait_for

TESTS = Path(__file__).parents[1]
SECONDS = 600
"""The limit for each wait, which only ends a hanging run."""


def expect(what, actual, expected):
    assert actual == expected, f"{what}: expected {expected!r:.1000}, got {actual!r:.1000}"


class EarlierSites(ExitStack):
    """A process that runs clients.py from the source tree ``earlier``, and is killed on exit.

    In ``held_round``, only the first site uploads before ``release`` is called.
    """

    def __init__(self, earlier, federation, series, held_round=None):
        super().__init__()
        self._earlier = earlier
        self._bucket = federation.bucket
        self._rounds = series["spec"]["rounds"]
        self._held_round = held_round
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        (self._folder / "series.json").write_text(json.dumps(series))
        self._hold = self._folder / f"hold-{held_round}"
        if held_round is not None:
            self._hold.touch()
        path = (earlier / "operator", earlier / "reducer_image", TESTS)
        store = federation.store
        arguments = (store.endpoint, store.region, federation.name, self._folder)
        process = subprocess.Popen(
            [sys.executable, "-m", "upgrade.clients", *arguments],
            env=os.environ | {"PYTHONPATH": guarded_path(*path)},
            stdout=subprocess.PIPE,
        )
        self._process = self.enter_context(process)
        self.callback(process.kill)

    def wait_until_held(self):
        """Wait until one update of the held round is stored, and the others are trained."""

        def is_held():
            expect("the sites' exit status", self._process.poll(), None)
            held = list(self._folder.glob("held-*"))
            stored = self._bucket.list(f"training/{self._held_round}/updates/")
            return len(held) == CLIENTS - 1 and len(list(stored)) == 1

        wait_for("the sites are in mid-round", is_held, SECONDS)

    def release(self):
        self._hold.unlink()

    def finish(self):
        """Wait for the end, and check that each site trained once per round and saw the result."""
        output = self._process.communicate(timeout=SECONDS)[0]
        expect("the sites' exit status", self._process.returncode, 0)
        seen = json.loads(output)
        assert Path(seen["library"]).is_relative_to(self._earlier), seen["library"]
        numbers = range(1, self._rounds + 1)
        uploads = [[number, client] for number in numbers for client in range(CLIENTS)]
        expect("uploads as [round, client]", seen["uploads"], uploads)
        last = hashlib.sha256(self._bucket.get(model_key(self._rounds))).hexdigest()
        expect("the sites' final model", seen["model"], last)
