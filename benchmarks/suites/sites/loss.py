"""Fine-tune with overlap, without it and with ``join``, on the same batches, and compare the loss.

python -m suites.sites.loss FOLDER ROUNDS STEPS HELD_OUT_PASSAGES

It needs the packages of ``make torch``, so it is a process of its own, and prints its result as JSON.
"""

from __future__ import annotations

import json
import platform
import shlex
import signal
import socket
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from harness.backend import BUCKET
from harness.commands import Commands
from suites.compression.series import REQUEST_TRAINING, training_requests
from suites.sites import learner as settings
from suites.sites.learner import Learner
from suites.sites.texts import read_texts

from gradsharding.store.embedded import EmbeddedStore
from gradsharding.training import Site

VARIANTS = ("waiting", "overlap", "join")


def measure(parent: Path, rounds: int, steps: int, held_out_passages: int) -> dict[str, Any]:
    """Return the workload, and the held-out loss of each text at the start and after each variant."""
    learners = {
        name: Learner(text, steps, held_out_passages) for name, text in read_texts().items()
    }
    sites = list(learners.values())
    max_rounds = min(learner.max_rounds for learner in sites)
    if rounds > max_rounds:
        raise SystemExit(
            f"The texts suffice for {max_rounds} rounds of {steps} steps: ask for fewer."
        )
    initial = parent / "adapters.safetensors"
    sites[0].save(initial)
    losses = {"initial": {name: learner.loss() for name, learner in learners.items()}}
    with EmbeddedStore.start(parent / "store") as store:
        store.create_bucket(BUCKET)
        for variant in VARIANTS:
            with tempfile.TemporaryDirectory(dir=parent) as folder:
                _run_series(variant, store, initial, sites, rounds, Path(folder))
            if any(learner.checksum() != sites[0].checksum() for learner in sites):
                raise SystemExit(f"The sites of {variant!r} ended with different models.")
            losses[variant] = {name: learner.loss() for name, learner in learners.items()}
            print(f"{variant}: {losses[variant]}", file=sys.stderr)
    return {
        "model": settings.MODEL,
        "rank": settings.RANK,
        "learning_rate": settings.LEARNING_RATE,
        "batch": settings.BATCH,
        "tokens": settings.TOKENS,
        "python": platform.python_version(),
        "losses": losses,
    }


def _run_series(
    variant: str,
    store: EmbeddedStore,
    initial: Path,
    learners: list[Learner],
    rounds: int,
    folder: Path,
) -> None:
    """Run a series, which leaves its final model in every learner."""
    names = [f"site-{index}" for index in range(len(learners))]
    options = f"--members={','.join(names)}", f"--min-clients={len(names)}", f"--rounds={rounds}"
    with Commands(store, folder) as commands:
        commands.run("init", str(initial), f"s3://{BUCKET}/{variant}/", *options)
        for name in names:
            commands.run("invite", "series.yaml", name, f"--output={name}.json")
        commands.start("run", "series.yaml")
        places = {folder / name: learner for name, learner in zip(names, learners, strict=True)}
        if variant == "join":
            _train_with_join(commands, places)
        else:
            _train_with_site(commands, places, variant == "overlap")


def _train_with_site(commands: Commands, learners: dict[Path, Learner], overlap: bool) -> None:
    errors: list[Exception] = []

    def take_part(folder: Path, learner: Learner) -> None:
        try:
            _run_loop(folder, learner, overlap)
        except Exception as error:  # noqa: BLE001 - the main thread raises it
            errors.append(error)

    # These are daemons, because the other sites would wait for one that has failed.
    threads = [
        threading.Thread(target=take_part, args=site, daemon=True) for site in learners.items()
    ]
    for thread in threads:
        thread.start()
    while not errors and any(thread.is_alive() for thread in threads):
        commands.check()
        time.sleep(0.1)
    if errors:
        raise errors[0]


def _run_loop(folder: Path, learner: Learner, overlap: bool) -> None:
    """Take part in every round, and check that the steps overlap the exchange exactly if asked."""
    optimizer = learner.new_optimizer()
    invitation = folder.with_suffix(".json")
    with Site(
        learner.model,
        invitation,
        optimizer=optimizer,
        overlap=overlap,
        overlap_share=1,
        state_dir=folder,
    ) as site:
        for round_ in site.rounds():
            # Without should_stop, submit merges: one round late, whatever the machine's speed.
            learner.train(round_.number, optimizer)
            trained = learner.checksum()
            site.submit(num_examples=1)
            has_merged = learner.checksum() != trained
            must_merge = overlap and round_.number > 1
            if has_merged != must_merge:
                raise RuntimeError(
                    f"in round {round_.number} with overlap={overlap}, submit "
                    f"{'merged a' if has_merged else 'merged no'} global model"
                )


def _train_with_join(commands: Commands, learners: dict[Path, Learner]) -> None:
    folders = list(learners)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        request = sys.executable, "-c", REQUEST_TRAINING, str(listener.getsockname()[1])
        for index, folder in enumerate(folders):
            options = f"--urls={folder.name}.json", f"--dir={folder}"
            commands.start("join", *options, "--exec", shlex.join([*request, str(index)]))
        for index, number in training_requests(listener, commands):
            folder = folders[index]
            learner = learners[folder]
            learner.load(folder / "model.safetensors")
            learner.train(number, learner.new_optimizer())
            learner.save(folder / "update.safetensors")
    for folder, learner in learners.items():
        learner.load(folder / "model.safetensors")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up on termination too.
    print(json.dumps(measure(Path(sys.argv[1]), *map(int, sys.argv[2:]))))
