"""Open the folder of a trial that is not running, for the commands that only read a series."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import typer

from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding.api.series import SeriesSpec


@contextmanager
def opened_trial(path: Path, runtime: Runtime) -> Iterator[tuple[SeriesSpec, Runtime]]:
    """Start a trial's store, and yield its series with a runtime that reaches that store.

    Raises:
        BadParameter: The folder is no trial or is in use, or ``runtime`` selects another store.
        GradsShardingError: The series file is invalid, or the store cannot start.
    """
    folder = TrialFolder(path)
    record = folder.read_record()
    if record is None:
        raise typer.BadParameter(
            f"{path} is a folder, but not a trial. Give a resource file, or the --dir of "
            "gradsharding simulate."
        )
    if runtime.endpoint or runtime.profile:
        raise typer.BadParameter(f"{path} has its own store. Omit --endpoint and --profile.")
    from gradsharding._tools.trials.trial_store import runtime_for, start_store

    in_use = (
        f"{path} is in use by gradsharding simulate or another command. Wait until that has "
        "ended, or stop it with Ctrl-C: a trial can be resumed."
    )
    with folder.locked(in_use):
        folder.check_store()
        series = read_series(folder.series)
        with start_store(folder, record, only_reads=True) as store:
            yield series, runtime_for(store, runtime)
