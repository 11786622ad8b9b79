"""Copy the results of a trial out of its store, and remove those that a continuation outdates."""

import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from gradsharding._site.model_files.filesystem import remove_path, replacing
from gradsharding._site.transport.connection.store import Store
from gradsharding._site.transport.download import Downloaded, download
from gradsharding._tools.reports.report import SeriesReport
from gradsharding._tools.reports.streamed_json import report_json
from gradsharding._tools.trials.events import Finished, OnEvent, Warned, transfer_progress
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.watching.watcher import Snapshot
from gradsharding.api.pointer import Model
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning, ObjectGone


@dataclass(frozen=True, slots=True)
class Results:
    """The results in the folder of a finished trial."""

    report: SeriesReport
    final_model: Path
    best_model: Path | None


def remove_results(folder: TrialFolder) -> None:
    """Remove what would describe an earlier state if the coming run failed.

    The final model stays until it is replaced, because another trial may have started from it.
    """
    for file in (folder.completed_series, folder.report_json, folder.report, folder.commands):
        file.unlink(missing_ok=True)
    for path in (folder.best_file, folder.best_folder):
        if wrote_best(folder, path):
            remove_path(path)
    folder.best_marker.unlink(missing_ok=True)


def write_results(
    folder: TrialFolder, store: Store, series: SeriesSpec, last: Snapshot, on_event: OnEvent
) -> Results:
    """Write the models and the report. Raises StoreError."""
    report = replace(last.report, trial=str(folder.path))
    pointer = last.pointer
    assert pointer is not None
    model = pointer.model  # not the newest one if rounds were discarded
    assert model is not None  # a trial has an initial model
    final_path = final_model_path(folder, series)
    final = _download(store, model.key, final_path, pointer.config, on_event, model)
    best_path = folder.best_folder if final_path == folder.model_folder else folder.best_file
    has_best = _download_best(folder, store, report, best_path, final.config, on_event)
    on_event(Finished(series, report))
    # Last, so that a script can take this file as the sign of complete results.
    with replacing(folder.report_json) as file:
        file.writelines(piece.encode() for piece in report_json(report))
        file.write(b"\n")
    return Results(report, final_path, best_path if has_best else None)


def final_model_path(folder: TrialFolder, series: SeriesSpec) -> Path:
    """Return a folder if the model has config files, and otherwise a file."""
    has_config = "configFrom" in series.template["output"]
    return folder.model_folder if has_config else folder.model_file


def _download_best(
    folder: TrialFolder,
    store: Store,
    report: SeriesReport,
    path: Path,
    config: Sequence[str],
    on_event: OnEvent,
) -> bool:
    """Return whether it was written. ``config`` serves the initial model, which has no manifest."""
    if report.best is None:
        return False
    if path.exists() and not wrote_best(folder, path):
        message = (
            f"the best model is not saved, because simulate did not create {path}. Move that "
            "away, and run the command again with --resume"
        )
        on_event(Warned(message))
        return False
    _write_text(folder.best_marker, path.name)
    try:
        _download(store, report.best.model, path, config, on_event)
    except ObjectGone as error:  # retention may have deleted it before spec.best was edited
        on_event(Warned(f"the best model is not saved: {error}"))
        return False
    return True


def wrote_best(folder: TrialFolder, path: Path) -> bool:
    """Whether this path is the trial's best model, and not the user's own."""
    marker = folder.best_marker
    return marker.exists() and marker.read_text().strip() == path.name


def _download(
    store: Store,
    key: str,
    path: Path,
    config: Sequence[str],
    on_event: OnEvent,
    pointed: Model | None = None,
) -> Downloaded:
    destination = str(path) if path.suffix else f"{path}/"
    progress = transfer_progress(path, on_event)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ModelWarning)  # reported below
        done = download(store, key, destination, pointed=pointed, config=config, progress=progress)
    for warning in done.warnings:
        on_event(Warned(warning.message))
    return done


def _write_text(path: Path, text: str) -> None:
    with replacing(path) as file:
        file.write(f"{text}\n".encode())
