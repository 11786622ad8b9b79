"""Step a real series, of ``gradsharding run`` and one process per site, through measured rounds."""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import numpy as np
import safetensors.numpy
from baselines import secure_updates
from harness.backend import ROOT
from harness.commands import Commands, environment_for

from gradsharding import sdk
from gradsharding.client import Store, download, load
from gradsharding.client.secure.identity_file import create_identity
from gradsharding.secure.roster import Roster, RosterMember, default_threshold

if TYPE_CHECKING:
    from collections.abc import Sequence

    from harness.measured_store import MeasuredStore

MEMORY_MIB = 256
_SITE = ROOT / "benchmarks/baselines/secure_site.py"
_UPDATES, _MODELS = "updates", "models"
_PATIENCE_SECONDS = 60


class Series(contextlib.ExitStack):
    """A series whose sites act only when ``round`` is called. It starts on entry.

    Attributes:
        peak_bytes: The peak resident memory so far of the coordinator and of the largest reducer.
    """

    def __init__(
        self,
        store: MeasuredStore,
        folder: Path,
        sites: int,
        mib: int,
        deadline: int,
        is_secure: bool = True,
    ) -> None:
        super().__init__()
        self.peak_bytes = {"coordinator": 0, "reducer": 0}
        self._store, self._parent, self._mib, self._deadline = store, folder, mib, deadline
        self._names = [f"site-{index:03}" for index in range(sites)]
        self._is_secure, self._number = is_secure, 0
        self._id = os.urandom(16).hex()

    def __enter__(self) -> Series:
        try:
            self._start()
        except BaseException:
            self.close()
            raise
        return self

    def round(self, dropouts: int = 0) -> dict[str, Any]:
        """Run the next round, in which the last sites share their keys but upload nothing.

        Everything is measured from the sites' start until the following round is open.
        """
        self._number += 1
        sites, survivors = self._sites, len(self._sites) - dropouts
        _command(sites, [f"train {self._number}"] * len(sites))
        traffic = self._store.traffic(_UPDATES)
        store, server = self._store.cpu_seconds(), _cpu_seconds(self._coordinator.pid)
        started = time.monotonic()
        spent = _command(sites, ["upload"] * survivors + ["drop"] * dropouts)
        self._await_round(self._number + 1)
        return {
            "seconds": time.monotonic() - started,
            "site_cpu_seconds": statistics.mean(spent[:survivors]),
            "server_cpu_seconds": _cpu_seconds(self._coordinator.pid) - server,
            "store_cpu_seconds": self._store.cpu_seconds() - store,
            "bytes_uploaded": self._store.traffic(_UPDATES).since(traffic).bytes_in,
            "error": secure_updates.error(self._output(), self._number, survivors),
        }

    def _start(self) -> None:
        server = self._store.server
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(dir=self._parent)))
        self.enter_context(mock.patch.dict(os.environ, environment_for(server), clear=True))
        server.create_bucket(_UPDATES)
        self._models = server.create_bucket(_MODELS)
        zeros = np.zeros(secure_updates.TENSOR_ELEMENTS, np.float32)
        initial = {secure_updates.tensor_name(index): zeros for index in range(self._mib)}
        safetensors.numpy.save_file(initial, self._folder / "initial.safetensors")
        self._commands = self.enter_context(Commands(server, self._folder))
        target = f"s3://{_MODELS}/{self._model_key(0)}"
        self._commands.run("upload", "initial.safetensors", target, "--uniform")
        keys = [create_identity(self._folder / f"{name}.key").public_key for name in self._names]
        members = tuple(map(RosterMember, self._names, keys))
        roster = Roster(self._id, members, default_threshold(len(members)), secure_updates.RANGE)
        file = self._folder / "series.yaml"
        file.write_text(self._resource(roster))
        self._sites = [self._start_site(file, index, roster) for index in range(len(members))]
        # The first round's deadline must not run while the sites import their modules.
        _command(self._sites, ["train 1"] * len(members))
        self._coordinator = self._commands.start("run", file.name)
        self._await_round(1)

    def _start_site(self, file: Path, index: int, roster: Roster) -> subprocess.Popen[str]:
        name = self._names[index]
        sdk.invite(file, name, output=file.with_name(f"{name}.json"))
        options = {"urls": f"{name}.json", "state_dir": "state"}
        if self._is_secure:
            options |= {"identity": f"{name}.key", "roster": roster.fingerprint}
        process = subprocess.Popen(
            [sys.executable, _SITE, str(index), str(self._mib), json.dumps(options)],
            cwd=self._folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def _resource(self, roster: Roster) -> str:
        updates = {
            "bucket": _UPDATES,
            "prefix": f"{self._id}/{{round}}/",
            "minCount": roster.threshold,
            "deadlineSeconds": self._deadline,
        }
        spec: dict[str, Any] = {
            "rounds": 1000,
            "members": [{"name": name} for name in self._names],
            "initialModel": {"key": self._model_key(0)},
            "pointer": {"bucket": _MODELS, "key": f"{self._id}/latest.json"},
            "template": {
                "updates": updates,
                "output": {"bucket": _MODELS, "key": self._model_key("{round}")},
                "function": {"memoryMiB": MEMORY_MIB},
            },
        }
        if self._is_secure:
            terms = roster.to_document()
            spec |= {"members": terms.pop("members"), "secureAggregation": terms}
        kind = {"apiVersion": "gradsharding.dev/v1alpha1", "kind": "AggregationSeries"}
        return json.dumps({**kind, "metadata": {"name": f"s{self._id}"}, "spec": spec})

    def _model_key(self, number: int | str) -> str:
        return f"{self._id}/{number}/model.safetensors"

    def _await_round(self, number: int) -> None:
        limit = time.monotonic() + self._deadline + _PATIENCE_SECONDS
        while self._commands.check() and time.monotonic() < limit:
            pointer = json.loads(self._models.get(f"{self._id}/latest.json") or "{}")
            pid = self._coordinator.pid
            for role, pids in ("coordinator", [pid]), ("reducer", _children(pid)):
                self.peak_bytes[role] = max([self.peak_bytes[role], *map(_peak_bytes, pids)])
            if (pointer.get("round"), pointer.get("state")) == (number, "Collecting"):
                return
            time.sleep(0.05)
        raise SystemExit(
            f"Round {number} never opened:\n{self._commands.output(self._coordinator)}"
        )

    def _output(self) -> list[Any]:
        file, key = self._folder / "output.safetensors", self._model_key(self._number)
        download(Store.from_environment(self._store.server.endpoint, _MODELS), key, file)
        model = load(file)
        return [model[secure_updates.tensor_name(index)] for index in range(self._mib)]


def _command(sites: Sequence[subprocess.Popen[str]], commands: Sequence[str]) -> list[float]:
    """Have the sites run one command each, concurrently. Returns their CPU seconds."""
    for site, command in zip(sites, commands, strict=True):
        print(command, file=site.stdin, flush=True)
    lines = [site.stdout.readline() for site in sites]
    if not all(lines):
        raise SystemExit("A site failed: see its error above. If it was late, raise --deadline.")
    return [float(line) for line in lines]


def _proc(path: Path) -> str:
    """Read a file of a process or thread, which may have ended."""
    try:
        return path.read_text()
    except (FileNotFoundError, ProcessLookupError):
        return ""


def _children(pid: int) -> list[int]:
    threads = Path(f"/proc/{pid}/task").iterdir()
    return [int(child) for thread in threads for child in _proc(thread / "children").split()]


def _cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process, and of its running and ended children."""
    stats = (_proc(Path(f"/proc/{one}/stat")) for one in (pid, *_children(pid)))
    ticks = sum(int(field) for stat in stats for field in stat.rpartition(")")[2].split()[11:15])
    return ticks / os.sysconf("SC_CLK_TCK")


def _peak_bytes(pid: int) -> int:
    _, found, rest = _proc(Path(f"/proc/{pid}/status")).partition("VmHWM:")
    return int(rest.split()[0]) * 1024 if found else 0
