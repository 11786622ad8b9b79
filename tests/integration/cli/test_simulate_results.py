"""Three sites add 1, 2 and 9, so each round of a trial adds 4, or the trial says why not."""

import signal
from contextlib import closing

import numpy as np
import pytest
from safetensors.numpy import save_file
from support.trials import PATIENCE, Desk

from gradsharding._tools.session.runtime import Runtime
from gradsharding.cli.trial_opening import opened_trial
from gradsharding.client import load

pytestmark = pytest.mark.server

TRAINER = """
import os, time
import numpy
from safetensors.numpy import load_file, save_file

index = int(os.environ["GRADSHARDING_SITE_INDEX"])
w = load_file(os.environ["GRADSHARDING_MODEL"])["w"] + (1, 2, 9)[index]
{fault}
save_file(dict(w=w), os.environ["GRADSHARDING_UPDATE"], dict(num_examples="1"))
"""
SCRIPT = """
import os, time
import numpy
from gradsharding.client import Federation

index = int(os.environ["GRADSHARDING_SITE_INDEX"])
with Federation(urls=os.environ["GRADSHARDING_INVITATION"]) as federation:
    while not federation.wait().has_ended:
        if index == 2 and os.path.exists("slow"):
            time.sleep(600)
        federation.upload({"w": numpy.full(4, (1, 2, 9)[index], "f4")}, num_examples=1)
"""
TRIAL = ("initial.safetensors", "--sites", "3", "--exec", "python train.py")


@pytest.fixture
def desk(tmp_path):
    save_file({"w": np.zeros(4, "f4")}, tmp_path / "initial.safetensors")
    with closing(Desk(tmp_path)) as desk:
        yield desk


def write_trainer(desk, fault=""):
    (desk.folder / "train.py").write_text(TRAINER.format(fault=fault))


def final(desk):
    (value,) = set(load(desk.folder / "trial/model.safetensors")["w"].tolist())
    return value


def test_trial_resumed_after_its_deadline_waits_for_the_interrupted_site(desk):
    # Scripts, because a round stores no deadline while it waits for the workers.
    arguments = (*TRIAL[:3], "--script", "python script.py", "--rounds", "1", "--deadline", "600")
    (desk.folder / "script.py").write_text(SCRIPT)
    (desk.folder / "slow").touch()
    process = desk.start(*arguments)
    desk.wait_until(lambda: desk.output.count(": delivered") == 2)
    process.send_signal(signal.SIGINT)
    assert process.wait(PATIENCE) == 130
    with opened_trial(desk.folder / "trial", Runtime()) as (series, runtime):
        bucket, _ = runtime.buckets(series.round(1, None))
        (key,) = [info.key for info in bucket.list("trial/1/") if "deadline" in info.key]
        bucket.put(key, b'{"version": 1, "started": 1, "outage_seconds": 0}')

    (desk.folder / "slow").unlink()
    desk.simulate(*arguments, "--resume")

    assert final(desk) == 4


@pytest.mark.soak
def test_wrong_shape_stops_the_trial_until_the_trainer_is_corrected(desk):
    arguments = (*TRIAL, "--rounds", "1", "--max-trainers", "1")
    write_trainer(desk, "if index == 2: w = w[:3]")
    output = desk.simulate(*arguments, status=3)
    assert "error: round 1 rejects" in output
    # If only one other site has delivered, there is no majority, and both are named.
    assert "rejects the update of site-2" in output.partition("error:")[2]
    assert "shape" in output.partition("error:")[2]

    write_trainer(desk)
    desk.simulate(*arguments, "--resume")
    assert final(desk) == 4


@pytest.mark.soak
def test_diverged_trial_stops_without_a_final_model(desk):
    write_trainer(desk, "if os.environ['GRADSHARDING_ROUND'] != '1': w *= numpy.nan")

    output = desk.simulate(*TRIAL, "--rounds", "1000", status=3)

    assert "error: rounds 2 to " in output
    assert "not finite" in output
    assert not (desk.folder / "trial/model.safetensors").exists()


@pytest.mark.soak
def test_trial_without_a_deadline_goes_on_without_a_site_that_sits_out(desk):
    write_trainer(desk, "if index == 2: w *= numpy.nan")

    output = desk.simulate(*TRIAL, "--rounds", "1", "--compression=Int8")

    assert "site-2: SatOut: skipping round 1" in output
    assert final(desk) == pytest.approx(1.5, abs=0.02)


@pytest.mark.soak
def test_secure_trial_stops_if_too_few_sites_remain(desk):
    write_trainer(desk, "if index == 2: w *= numpy.nan")

    output = desk.simulate(*TRIAL, "--rounds", "1", "--secure", "--max-trainers", "2", status=3)

    assert "site-2 sends no update for round 1" in output
    assert "deadlineSeconds: 31536000" in (desk.folder / "trial/series.yaml").read_text()
