"""Keep ``fine_tuning.py`` running, because importing torch takes as long as a round of training."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any, Self


class Trainer:
    """The training process of all clients, which handles one request at a time."""

    def __init__(self, python: Path, model: str, clients: int) -> None:
        script = Path(__file__).with_name("fine_tuning.py")
        self._process = subprocess.Popen(
            [str(python), "-P", str(script), model, str(clients)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"OMP_WAIT_POLICY": "PASSIVE"},  # Spinning would starve the store.
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def prepare(self, folder: Path) -> dict[str, int]:
        """Write the pretrained model to a folder, and return the sizes of the workload."""
        return dict(self._request("prepare", str(folder)))

    def train(self, model: Path, update: Path, client: int, number: int) -> None:
        """Write a client's update for a round."""
        self._request("train", str(model), str(update), client, number)

    def loss(self, model: Path) -> float:
        """Return a model's held-out loss."""
        return float(self._request("loss", str(model)))

    def _request(self, *request: str | int) -> Any:
        assert self._process.stdout is not None
        print(json.dumps(request), file=self._process.stdin, flush=True)
        response = self._process.stdout.readline()
        if not response:
            raise SystemExit("The training process failed: see its output above.")
        return json.loads(response)
