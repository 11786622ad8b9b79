"""Run a trial from its folder to its final model: the store, the series, the runner and the sites."""

import os
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from gradsharding.api.pointer import Pointer
from gradsharding.api.series import SeriesSpec
from gradsharding.cli.next_commands import path_argument
from gradsharding.cli.simulating.creating import create_series
from gradsharding.cli.simulating.folder import TrialFolder
from gradsharding.cli.simulating.following import Follower
from gradsharding.cli.simulating.job import Job
from gradsharding.cli.simulating.processes import GRADSHARDING, Launch, supervising
from gradsharding.cli.simulating.resuming import check_options, resume_series
from gradsharding.cli.simulating.sites import site_launch
from gradsharding.cli.simulating.trial_store import serving
from gradsharding.cli.ui.live import showing_series
from gradsharding.cli.ui.terminal import format_count, print_error, print_message
from gradsharding.cli.ui.transfer import transfer_bar
from gradsharding.client import download
from gradsharding.client.connection.store import open_store
from gradsharding.errors import ModelWarning
from gradsharding.sdk.invitations import execute_invite
from gradsharding.sdk.session.resources import read_series
from gradsharding.sdk.session.runtime import Runtime
from gradsharding.sdk.session.series_file import SeriesFile
from gradsharding.store.embedded import EmbeddedStore
from gradsharding.watching.watcher import Watcher

_INVITATION_HOURS = 168


@contextmanager
def running_trial(job: Job, folder: TrialFolder, runtime: Runtime) -> Iterator[Path]:
    """Start or resume a trial, and yield the path of its final model while the store still runs.

    Raises:
        TrialFailed: The runner, a site or an evaluator has failed.
        BadParameter: The folder is in use, or the job does not fit its trial.
        GradsShardingError: The model or the series file is invalid, or the store has failed.
    """
    user_environment = dict(os.environ)
    with folder.claimed():
        record = folder.read_record()
        if record is not None:
            check_options(job, folder, record)
        verb = "starting" if record is None else "resuming"
        sites = format_count(len(job.sites), "site")
        print_message(f"{verb} the trial in {folder.path} with {sites}; logs are in {folder.logs}")
        with serving(folder, None if record is None else record.port) as store:
            if record is None:
                create_series(job, folder, store)
            else:
                resume_series(job, folder, record, runtime)
            series = read_series(folder.series)
            launches = _invite_sites(job, folder, series, runtime, user_environment)
            pointer = _run_series(folder, series, store, runtime, launches)
            yield _download_final_model(folder, pointer)


def _invite_sites(
    job: Job,
    folder: TrialFolder,
    series: SeriesSpec,
    runtime: Runtime,
    user_environment: Mapping[str, str],
) -> dict[str, Launch]:
    """Issue new invitations, because an invitation expires while no trial runs."""
    fingerprint = None if series.roster is None else series.roster.fingerprint
    launches = {}
    for member in series.members or ():
        site = folder.site(member.name)
        site.folder.mkdir(parents=True, exist_ok=True)
        site.evaluator_failure.unlink(missing_ok=True)
        execute_invite(
            series, member.name, runtime, site.invitation, _INVITATION_HOURS, replaces=False
        )
        launches[member.name] = site_launch(job, folder, member.name, fingerprint, user_environment)
    return launches


def _run_series(
    folder: TrialFolder,
    series: SeriesSpec,
    store: EmbeddedStore,
    runtime: Runtime,
    sites: Mapping[str, Launch],
) -> Pointer:
    """Run the series to its end, and return its last pointer."""
    command = [*GRADSHARDING, "run", path_argument(folder.series)]
    runner = Launch(command, dict(os.environ), folder.runner_log)
    # The runner warns about the same edits, and the follower passes that on.
    file = SeriesFile(folder.series, series, print_message, lambda _warning: None)
    with supervising() as start, showing_series() as show:
        follower = Follower(folder, store, Watcher(file, runtime), start, show)
        pointer = follower.run(runner, sites).pointer
    assert pointer is not None
    return pointer


def _download_final_model(folder: TrialFolder, pointer: Pointer) -> Path:
    """Download the model that the pointer names. It is not the newest if rounds were discarded."""
    model = pointer.model
    assert model is not None  # a trial has an initial model
    store = open_store(model.bucket, endpoint=None, region=None, profile=None)
    output = read_series(folder.series).template["output"]
    path = folder.model_file
    if "configFrom" in output:
        path = folder.model_folder
        path.mkdir(exist_ok=True)
    with transfer_bar(str(path)) as progress, warnings.catch_warnings():
        warnings.simplefilter("ignore", ModelWarning)  # printed below
        done = download(
            store, model.key, path, pointed=model, config=pointer.config, progress=progress
        )
    for warning in done.warnings:
        print_error("warning", warning.message)
    return path
