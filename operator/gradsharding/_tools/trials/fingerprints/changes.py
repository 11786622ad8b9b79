"""Notice when a trial resumes with other functions, and keep two versions out of one round."""

from collections.abc import Mapping

from gradsharding._shared.abbreviation import abbreviate
from gradsharding._shared.documents.keys import ROUND_STORE_SUFFIX
from gradsharding._shared.store import Bucket
from gradsharding._site.joining.finished_update import forget_update
from gradsharding._site.joining.local_folder import LocalFolder
from gradsharding._tools.reports.report import RoundSummary, SeriesReport
from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.trials.events import OnEvent, Warned
from gradsharding._tools.trials.fingerprints.fingerprint import PYTHON, Fingerprint
from gradsharding._tools.trials.fingerprints.versions import (
    COMMAND,
    TRAIN,
    Version,
    add_version,
    read_versions,
)
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding.api.series import SeriesSpec

_NAMED_PARTS = 4
_START_AGAIN = "To start again, pass --overwrite or choose another --dir"


def refuse_outdated_results(folder: TrialFolder, functions: Mapping[str, Fingerprint]) -> None:
    """Raise UsageError if a trial that has no round left ran with other functions."""
    for role, parts in _changes(read_versions(folder), functions).items():
        if parts != [PYTHON]:  # which hides whether the code has changed
            raise UsageError(
                f"{_describe(folder, role, parts)}, and no round is left. The earlier version's "
                f"results are in {folder.report_json} and beside it. {_START_AGAIN}."
            )


def adopt_functions(
    folder: TrialFolder,
    functions: Mapping[str, Fingerprint],
    bucket: Bucket,
    series: SeriesSpec,
    report: SeriesReport,
    on_event: OnEvent,
) -> None:
    """Record the functions with which the trial continues. No runner or site may be running."""
    versions = read_versions(folder)
    changes = _changes(versions, functions)
    if versions and not changes and versions[-1].functions.keys() == functions.keys():
        return
    changes.pop(COMMAND, None)  # A new argument may only choose a device, so it discards no work.
    current = report.latest
    is_collecting = _is_collecting(bucket, current)
    from_round = current.round if is_collecting else current.round + 1
    for role, parts in changes.items():
        if role == TRAIN:
            effects = _effects(folder, series, from_round, is_collecting)
            if is_collecting:
                _discard_updates(folder, bucket, series, current.round)
        else:
            effects = "The models that it has scored keep their scores"
        on_event(Warned(f"{_describe(folder, role, parts)}. {effects}. {_START_AGAIN}"))
    # Last, so that a run that is killed before this discards the updates again.
    add_version(folder, versions, Version(from_round, dict(functions)))


def _changes(versions: list[Version], functions: Mapping[str, Fingerprint]) -> dict[str, list[str]]:
    """Return the changed parts of each changed function, by its role."""
    recorded = versions[-1].functions if versions else {}
    shared = [role for role in functions if role in recorded]
    return {
        role: parts for role in shared if (parts := recorded[role].differences(functions[role]))
    }


def _describe(folder: TrialFolder, role: str, parts: list[str]) -> str:
    subject = {TRAIN: "training code", COMMAND: COMMAND}.get(role, f"{role} function")
    named = abbreviate(parts, _NAMED_PARTS)
    return f"the {subject} has changed since {folder.path} last ran ({named})"


def _is_collecting(bucket: Bucket, current: RoundSummary) -> bool:
    """Whether the round can still use new updates. Once it has a plan, it keeps those it has."""
    if current.state != "Open":
        return current.state == "Failed"
    stored = bucket.list(current.key + ROUND_STORE_SUFFIX)
    return not any(info.key.endswith("/plan.json") for info in stored)


def _effects(folder: TrialFolder, series: SeriesSpec, from_round: int, is_collecting: bool) -> str:
    effects = f"It applies from round {from_round}"
    if is_collecting:
        effects += ", which every site trains again"
    if from_round > series.first_round:
        effects += "; the earlier rounds stay as they are"
    if any(any(folder.site(name).trainer.glob("*")) for name in series.trainer_names):
        effects += ". The files that the earlier version saved in site.directory stay too"
    return effects


def _discard_updates(folder: TrialFolder, bucket: Bucket, series: SeriesSpec, number: int) -> None:
    _, prefix = series.updates_location(number)
    bucket.delete([info.key for info in bucket.list(prefix)])
    for name in series.trainer_names:
        site = folder.site(name)
        forget_update(site.folder)
        LocalFolder(site.folder).undo_round(number)
