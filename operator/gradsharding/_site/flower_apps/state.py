"""Keep a site's ``context.state`` between calls, workers and restarts.

Each call has a step number, starts from the latest state of an earlier step, and saves its own. A
call that is repeated after a crash therefore starts from the same state as the first time.
"""

import hashlib
from pathlib import Path

from gradsharding._site.model_files.filesystem import explain_full_disk, replacing

_STEPS_PER_ROUND = 2
"""A site scores a round's model, and then trains it."""


class CallState:
    """The serialized state before and after one call, in a site's working directory."""

    def __init__(self, directory: Path, run_id: str, number: int, *, trains: bool) -> None:
        digest = hashlib.sha256(run_id.encode(errors="replace")).hexdigest()
        self.folder = directory / ".gradsharding-flower" / digest[:16]
        self._trains = trains
        self._first_of_round = number * _STEPS_PER_ROUND
        self._step = self._first_of_round + int(trains)

    def load(self) -> bytes:
        """Return the state that the call starts from, which is empty at first."""
        earlier = [step for step in self._saved() if step < self._step]
        return self._file(earlier[-1]).read_bytes() if earlier else b""

    def save(self, state: bytes) -> None:
        """Save the call's result, and delete the states from which no call can start."""
        saved = self._saved()
        if not state and not saved:
            return
        self.folder.mkdir(parents=True, exist_ok=True)
        path = self._file(self._step)
        with (
            explain_full_disk(path, "for context.state", needed=len(state)),
            replacing(path) as file,
        ):
            file.write(state)
        unused = [step for step in saved if step < self._first_of_round][:-1]
        if self._trains:  # Later steps are from before the series was run again.
            unused += [step for step in saved if step > self._step]
        for step in unused:
            self._file(step).unlink()

    def _saved(self) -> list[int]:
        return sorted(int(file.name) for file in self.folder.glob("*") if file.name.isdecimal())

    def _file(self, step: int) -> Path:
        return self.folder / str(step)
