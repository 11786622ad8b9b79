"""A finished trial returns its stored results only for the code that made them."""

from dataclasses import replace
from pathlib import Path

import pytest

from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.trials.fingerprints.changes import refuse_outdated_results
from gradsharding._tools.trials.fingerprints.fingerprint import PYTHON
from gradsharding._tools.trials.fingerprints.of_job import job_fingerprints
from gradsharding._tools.trials.fingerprints.versions import COMMAND, TRAIN, Version, add_version
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import Job
from gradsharding.api.series_template import SeriesTemplate

SERIES = SeriesTemplate(bucket="b", prefix="p/", rounds=1, deadline_seconds=1, method="FedAvg")
JOB = Job(model=Path(), series=SERIES, sets_rounds=False, trainer="python train.py --lr 1")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("step = 1")
    folder = TrialFolder(tmp_path)
    folder.functions.parent.mkdir(parents=True, exist_ok=True)
    return folder


def record(folder, functions):
    add_version(folder, [], Version(1, functions))


def repeat(folder, job):
    refuse_outdated_results(folder, job_fingerprints(job, folder))


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize(
    ("code", "command", "named"),
    [
        ("step = 2", JOB.trainer, "its code"),
        ("step = 1", "python train.py --lr 2", "its arguments"),
    ],
)
def test_other_code_or_arguments_are_refused(folder, is_secure, code, command, named):
    job = replace(JOB, is_secure=is_secure)
    record(folder, job_fingerprints(job, folder))
    repeat(folder, job)
    Path("train.py").write_text(code)
    with pytest.raises(UsageError, match=rf"{named}.*report\.json.*--overwrite"):
        repeat(folder, replace(job, trainer=command))


def test_only_facts_refuse_a_repetition(folder):
    recorded = job_fingerprints(JOB, folder)
    record(folder, recorded)
    Path("train.py").write_text("# A comment.\nstep = 1")
    repeat(folder, replace(JOB, trainer="/other/bin/python3.13  train.py --lr 1"))

    recorded[TRAIN].parts[PYTHON] = "3.0"
    del recorded[COMMAND]  # as in a trial of an earlier release
    record(folder, recorded)
    repeat(folder, JOB)

    record(folder, job_fingerprints(JOB, folder))
    with pytest.raises(UsageError):
        repeat(folder, replace(JOB, trainer="bash train.sh"))
