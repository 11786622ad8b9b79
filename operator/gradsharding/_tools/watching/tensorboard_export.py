"""Write scalars to a TensorBoard event file."""

import os
import re
import time
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from sys import intern

from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.summary.writer.record_writer import RecordWriter

from gradsharding._tools.watching.scalars import ExportFailed, Scalar, ScalarId, choose_run


class TensorBoardExport:
    """One TensorBoard run, which is a directory. Its event files record what has been exported.

    The run is ``directory``. If that belongs to another series, it is ``<directory>_2``, and so on.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file: Path | None = None

    def write(self, scalars: Sequence[Scalar], state: str) -> None:  # noqa: ARG002 - runs have no state
        """Add the scalars that the run lacks. Raises ExportFailed."""
        try:
            if self._file is None:
                self._directory.mkdir(parents=True, exist_ok=True)
                if not scalars:
                    return  # only its values tell which run a series has
                self._file, held = self._resume(scalars)
                scalars = [scalar for scalar in scalars if scalar.identity not in held]
            if scalars:
                _append(self._file, scalars)
        except OSError as error:
            # Readers stop at a partial record, so the next attempt starts another file.
            self._file = None
            raise ExportFailed(
                f"--tensorboard: {self._directory} cannot be written: {error.strerror}"
            ) from None

    def _resume(self, scalars: Sequence[Scalar]) -> tuple[Path, set[ScalarId]]:
        """Find or create the run. Return a file that sorts after its others, and what they hold."""
        pattern = re.escape(self._directory.name) + "(_[0-9]+)?"
        runs = {
            folder: _read(folder)
            for folder in sorted(self._directory.parent.iterdir())
            if re.fullmatch(pattern, folder.name) and folder.is_dir()
        }
        run = choose_run(runs, scalars) or self._create_run()
        file = run / f"events.out.tfevents.{time.time():.6f}.{os.getpid()}"
        return file, runs.get(run, set())

    def _create_run(self) -> Path:
        # No series has an underscore in its name, so these are not the first runs of other series.
        candidates = (Path(f"{self._directory}_{number}") for number in count(2))
        run = next(folder for folder in candidates if not folder.exists())
        run.mkdir(exist_ok=True)
        return run


def _read(run: Path) -> set[ScalarId]:
    return {
        (intern(value.tag), event.step, round(event.wall_time * 1000))
        for file in run.glob("*tfevents*")
        for event in LegacyEventFileLoader(str(file.absolute())).Load()
        for value in event.summary.value
    }


def _append(file: Path, scalars: Sequence[Scalar]) -> None:
    # TensorBoard's EventFileWriter writes in a thread, where an error would not reach the caller.
    with file.open("ab") as out:
        records = RecordWriter(out)
        if out.tell() == 0:
            header = Event(wall_time=time.time(), file_version="brain.Event:2")
            records.write(header.SerializeToString())
        for scalar in scalars:
            event = Event(wall_time=scalar.milliseconds / 1000, step=scalar.step)
            event.summary.value.add(tag=scalar.tag, simple_value=scalar.value)
            records.write(event.SerializeToString())
