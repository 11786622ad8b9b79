"""Run one series with the commands that users type, and record its bytes and loss after each round."""

from __future__ import annotations

import contextlib
import filecmp
import os
import shlex
import socket
import subprocess
import sys
from typing import TYPE_CHECKING, NamedTuple

from harness.backend import BUCKET
from harness.relay import relay

from gradsharding.store.embedded import EmbeddedStore

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from suites.compression.trainer import Trainer

UNCOMPRESSED = "F32"

_REQUEST_TRAINING = """
import os, socket, sys
with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as benchmark:
    benchmark.sendall(f"{sys.argv[2]} {os.environ['GRADSHARDING_ROUND']}\\n".encode())
    benchmark.recv(1)
"""
"""The command of ``join``. It waits until the benchmark has written the update."""


class Point(NamedTuple):
    """The held-out loss of a model, and the mean bytes per client from the first download up to it."""

    loss: float
    uploaded: int
    downloaded: int

    @property
    def total(self) -> int:
        """The bytes in both directions."""
        return self.uploaded + self.downloaded


class _Commands(contextlib.ExitStack):
    """Runs ``gradsharding`` in a folder, and stops the remaining processes on exit."""

    def __init__(self, store: EmbeddedStore, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._logs: dict[subprocess.Popen[bytes], Path] = {}
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("AWS_")},
            "AWS_ENDPOINT_URL": store.endpoint,
            "AWS_ACCESS_KEY_ID": store.access_key,
            "AWS_SECRET_ACCESS_KEY": store.secret_key,
        }

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        log = self._folder / f"{len(self._logs)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", "gradsharding", *arguments],
                cwd=self._folder,
                env=self._environment,
                stdout=output,
                stderr=output,
            )
        self.enter_context(process)
        self.callback(process.terminate)
        self._logs[process] = log
        return process

    def check(self) -> bool:
        """Return whether any process is running. Exits with its output if one has failed."""
        for process, log in self._logs.items():
            if process.poll():
                raise SystemExit(f"A command of the series failed:\n{log.read_text()}")
        return any(process.returncode is None for process in self._logs)

    def run(self, *arguments: str) -> None:
        self.start(*arguments).wait()
        self.check()


def measure(
    variant: str, initial: Path, trainer: Trainer, clients: int, rounds: int, folder: Path
) -> list[Point]:
    """Return a point for the initial model and for each round's output."""
    place = f"s3://{BUCKET}/series/"
    compression = () if variant == UNCOMPRESSED else ("--compression", variant)
    models = [folder / f"client-{i}" / "model.safetensors" for i in range(clients)]
    with (
        EmbeddedStore.start(folder / "store") as store,
        socket.create_server(("127.0.0.1", 0)) as listener,
        _Commands(store, folder) as commands,
    ):
        store.create_bucket(BUCKET)
        sizes = f"--clients={clients}", f"--rounds={rounds}"
        commands.run("init", str(initial), place, *sizes, *compression)
        relays = [commands.enter_context(relay(store.endpoint)) for _ in models]
        command = sys.executable, "-c", _REQUEST_TRAINING, str(listener.getsockname()[1])
        for i, own in enumerate(relays):
            options = f"--client=client-{i}", f"--endpoint={own.endpoint}"
            trainer_command = shlex.join([*command, str(i)])
            commands.start("join", f"{place}latest.json", *options, "--exec", trainer_command)
        commands.start("run", "series.yaml")
        losses: dict[int, float] = {}
        readings: dict[int, list[tuple[int, int]]] = {}
        for client, number in _training_requests(listener, commands):
            own, model = relays[client], models[client]
            readings.setdefault(number - 1, []).append((own.uploaded, own.downloaded))
            if number - 1 not in losses:
                losses[number - 1] = trainer.loss(model)
                print(f"{variant}, round {number}: from loss {losses[number - 1]:.4f}", flush=True)
            trainer.train(model, model.with_name("update.safetensors"), client, number)
        readings[rounds] = [(own.uploaded, own.downloaded) for own in relays]
        losses[rounds] = trainer.loss(models[0])
        commands.run("verify", "series.yaml", f"--round={rounds}")
        commands.run("download", f"{place}{rounds}/model.safetensors")
    if not all(filecmp.cmp(model, folder / "model.safetensors", shallow=False) for model in models):
        raise SystemExit(f"{variant}: a client's final model differs from the stored one.")
    first_up, first_down = _mean(readings[0])
    means = (_mean(readings[number]) for number in range(rounds + 1))
    return [
        Point(losses[n], up - first_up, down - first_down) for n, (up, down) in enumerate(means)
    ]


def _training_requests(listener: socket.socket, commands: _Commands) -> Iterator[tuple[int, int]]:
    """Yield each client and round until all commands end. The client waits until the next item."""
    listener.settimeout(1)
    while commands.check():
        try:
            connection, _ = listener.accept()
        except TimeoutError:
            continue
        with connection, connection.makefile() as lines:
            client, number = map(int, lines.readline().split())
            yield client, number


def _mean(readings: Sequence[tuple[int, int]]) -> tuple[int, int]:
    uploaded, downloaded = (sum(column) // len(readings) for column in zip(*readings, strict=True))
    return uploaded, downloaded
