"""Run one series with the commands that users type, and record its bytes and loss after each round."""

from __future__ import annotations

import filecmp
import shlex
import socket
import sys
from typing import TYPE_CHECKING, NamedTuple

from harness.backend import BUCKET
from harness.commands import Commands
from harness.relay import relay

from gradsharding._shared.store.embedded import EmbeddedStore

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from suites.compression.trainer import Trainer

UNCOMPRESSED = "F32"

REQUEST_TRAINING = """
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
        Commands(store, folder) as commands,
    ):
        store.create_bucket(BUCKET)
        sizes = f"--clients={clients}", f"--rounds={rounds}"
        commands.run("init", str(initial), place, *sizes, *compression)
        relays = [commands.enter_context(relay(store.endpoint)) for _ in models]
        command = sys.executable, "-c", REQUEST_TRAINING, str(listener.getsockname()[1])
        for i, own in enumerate(relays):
            options = f"--client=client-{i}", f"--endpoint={own.endpoint}"
            trainer_command = shlex.join([*command, str(i)])
            commands.start("join", f"{place}latest.json", *options, "--exec", trainer_command)
        commands.start("run", "series.yaml")
        losses: dict[int, float] = {}
        readings: dict[int, list[tuple[int, int]]] = {}
        for client, number in training_requests(listener, commands):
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


def training_requests(listener: socket.socket, commands: Commands) -> Iterator[tuple[int, int]]:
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
