"""Run the plain loop or a trial in a process of its own, and print the result as JSON.

The arguments are the example's folder and a case of ``main.py`` as JSON.
"""

from __future__ import annotations

import hashlib
import json
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from plain_loop import federated_averaging

if TYPE_CHECKING:
    from collections.abc import Mapping

    from plain_loop import Examples

SHARES = 100
SAMPLE = 10
WORKERS = 2
SEED = 0


def main(example: str, case: SimpleNamespace) -> None:
    """Print each round's end and accuracy, and the digest of the final weights."""
    sys.path.append(example)
    import fashion_data

    folder = Path(case.data or fashion_data.DEBIAN_FOLDER)
    shares = fashion_data.equal_shares(fashion_data.load("train", folder), SHARES, case.split, SEED)
    # Further sites repeat the shares, because smaller ones would make their rounds look quick.
    shares *= case.sites // SHARES
    run = _trial if case.loop_threads is None else _loop
    print(json.dumps(run(case, shares, fashion_data.load("test", folder))))


def _loop(case: SimpleNamespace, shares: list[Examples], test: Examples) -> dict[str, Any]:
    torch.set_num_threads(case.loop_threads)
    ends = []
    accuracies = []
    final = {}
    for weights, accuracy in federated_averaging(shares, test, SAMPLE, case.rounds, SEED):
        ends.append(time.time())
        accuracies.append(accuracy)
        final = weights
    return {"ends": ends, "accuracy": accuracies, "sha256": _digest(final)}


def _trial(case: SimpleNamespace, shares: list[Examples], test: Examples) -> dict[str, Any]:
    # Imported here, so that they do not count toward the plain loop's time and memory.
    import sampled

    from gradsharding.client import load

    with tempfile.TemporaryDirectory() as folder:
        trial = sampled.run(
            shares,
            test,
            case.split,
            SEED,
            sample=SAMPLE,
            rounds=case.rounds,
            compression=case.compression,
            workers=WORKERS,
            directory=Path(folder, "trial"),
        )
        digest = _digest(load(trial.model))
    for summary in trial.report.rounds:
        if summary.used != SAMPLE:
            raise SystemExit(f"Round {summary.round} used {summary.used} of {SAMPLE} updates.")
    return {
        "ends": [summary.ended for summary in trial.report.rounds],
        "accuracy": [row["test_accuracy"] for row in trial.history if row["round"] > 0],
        "sha256": digest,
    }


def _digest(weights: Mapping[str, Any]) -> str:
    content = b"".join(np.asarray(weights[name]).tobytes() for name in sorted(weights))
    return hashlib.sha256(content).hexdigest()


if __name__ == "__main__":
    main(sys.argv[1], SimpleNamespace(**json.loads(sys.argv[2])))
