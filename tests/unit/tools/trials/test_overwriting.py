"""``overwrite`` deletes one trial, and nothing else."""

import threading

import numpy as np
import pytest

from gradsharding._tools.trials.folder import TrialFolder, TrialRecord
from gradsharding._tools.trials.job import Job
from gradsharding._tools.trials.overwriting import overwriting
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.errors import ResourceError
from gradsharding.sdk import UsageError
from gradsharding.trials import simulate


@pytest.fixture
def folder(tmp_path):
    folder = TrialFolder(tmp_path / "trial")
    series = SeriesTemplate(
        bucket="simulation",
        prefix="trial/",
        name="trial",
        rounds=1,
        deadline_seconds=60,
        method="FedAvg",
        members=("a",),
        min_clients=1,
        endpoint="http://127.0.0.1:12345",
        region="us-east-1",
        addressing_style="Path",
        model_name="model.safetensors",
    )
    with folder.claimed():
        folder.record.write_text("damaged")
        folder.series.write_text(series.render())
    for name in ("store/1.dat", "sites/a/state", "logs/a.log", "model.safetensors"):
        write(folder.path / name)
    return folder


def write(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(path.name)


def files(path):
    found = (file for file in path.rglob("*") if file.is_file())
    return {file.relative_to(path).as_posix(): file.read_text() for file in found}


def overwrite(path, initial=None, train=lambda w, _: (w, 1), **options):
    initial = initial or {"w": np.zeros(2)}
    simulate(initial, train=train, sites=1, directory=path, overwrite=True, **options)


def overwriting_job(tmp_path):
    return Job(model=tmp_path / "initial", series=None, sets_rounds=False, overwrites=True)


def test_users_own_files_stay(folder, tmp_path):
    own = ("notes.txt", "best.safetensors", "model/config.json")
    for name in own:
        write(folder.path / name)
    with overwriting(overwriting_job(tmp_path), folder):
        folder.write_record(TrialRecord("http://127.0.0.1:12345", [], 1, {}))
    assert set(files(folder.path)) == {*own, ".simulate/trial.json"}


def test_trial_returns_if_no_new_one_is_set_up(folder, tmp_path):
    before = files(folder.path)
    job = overwriting_job(tmp_path)

    def fail():
        with overwriting(job, folder):
            write(folder.store / "2.dat")
            raise UsageError("no such method")

    with pytest.raises(UsageError):
        fail()
    assert files(folder.path) == before


def test_trial_stays_if_a_function_is_rejected(folder):
    before = files(folder.path)
    lock = threading.Lock()
    with pytest.raises(UsageError, match="`lock`"):
        overwrite(folder.path, train=lambda weights, _site: (weights, lock))
    with pytest.raises(ResourceError, match="lambda"):
        overwrite(folder.path, method=lambda deltas: deltas[0])
    assert files(folder.path) == before


def test_other_folder_is_rejected(tmp_path):
    write(tmp_path / "store/data")
    with pytest.raises(UsageError, match="neither a trial"):
        overwrite(tmp_path)
    assert files(tmp_path) == {"store/data": "data"}


def test_trial_in_use_is_rejected(folder):
    before = files(folder.path)
    with folder.locked(""), pytest.raises(UsageError, match="is using"):
        overwrite(folder.path)
    assert files(folder.path) == before


def test_initial_model_is_never_deleted(folder):
    before = files(folder.path)
    with pytest.raises(UsageError, match=r"`overwrite`.*model\.safetensors"):
        overwrite(folder.path, initial=folder.model_file)
    assert files(folder.path) == before
