"""Personal heads, node configs and seeds give Flower's result, or the trial says how they differ."""

import json
import shutil
from functools import partial
from pathlib import Path

import pytest

HERE = Path(__file__).parent
APP = HERE / "personal"
SIMULATE = ("-m", "gradsharding", "simulate", "--sites", "3", "--max-trainers", "2", "--flower")
pytestmark = pytest.mark.framework

RECORDS_DRAWS = """
import os, random, numpy

random.seed(42)
numpy.random.seed(2**31 + os.getpid())
call = ClientApp.__call__

def recording(*arguments):
    with open("draws", "a") as file:
        file.write(f"{random.random()} {numpy.random.random()}\\n")
    return call(*arguments)

ClientApp.__call__ = recording
"""


@pytest.fixture(scope="module")
def flowers_result(python, tmp_path_factory):
    folder = tmp_path_factory.mktemp("on-flower")
    python.run(folder, HERE / "programs/on_flower.py", APP, '{"global-split": true}')
    return pytest.approx(result_in(folder))


@pytest.fixture
def simulate(python, tmp_path):
    return partial(python.run, tmp_path, *SIMULATE)


def result_in(folder):
    return json.loads((folder / "result.json").read_text())


def test_personal_heads_and_own_ids_outlast_a_restart(simulate, flowers_result, tmp_path):
    own_ids = ("--run-config", "id-name='client-id'", "--node-config", "client-id={partition-id}")
    assert "warning" not in simulate(APP, "--exclude", "head", *own_ids, "--rounds", "1")
    simulate(APP, "--exclude", "head", *own_ids, "--resume")
    assert result_in(tmp_path) == flowers_result


def test_list_may_omit_its_first_array(simulate, flowers_result, tmp_path):
    simulate(APP, "--exclude", "0", "--run-config", "is-list=true")
    assert result_in(tmp_path) == flowers_result


def test_reply_may_omit_only_excluded_arrays(simulate):
    assert "--exclude" in simulate(APP, status=3)


def test_default_for_a_missing_id_warns(simulate):
    output = simulate(APP, "--exclude", "head", "--run-config", "id-name='client-id'")
    assert output.count("client-id=VALUE") == 1
    assert "{partition-id}" in output


def test_split_that_follows_a_seed_from_the_import_is_flowers(simulate, flowers_result, tmp_path):
    output = simulate(APP, "--exclude", "head", "--run-config", "global-split=true")
    assert result_in(tmp_path) == flowers_result
    assert "warning" not in output


def test_join_starts_every_call_from_the_seed_of_the_import(python, tmp_path):
    app = shutil.copytree(HERE / "messages", tmp_path / "app")
    with (app / "messages_app.py").open("a") as code:
        code.write(RECORDS_DRAWS)
    options = ("--sites", "3", "--rounds", "2", "--secure")  # Secure sites run join.
    python.run(tmp_path, "-m", "gradsharding", "simulate", "--flower", app, *options)
    draws = (tmp_path / "draws").read_text().splitlines()
    seeded, secret = zip(*map(str.split, draws), strict=True)
    assert len(draws) >= 6
    assert len(set(seeded)) == 1
    assert len(set(secret)) == len(draws)


def test_trial_says_that_privacy_noise_follows_from_its_seed(simulate, tmp_path):
    app = shutil.copytree(HERE / "messages", tmp_path / "app")
    code = app / "messages_app.py"
    noisy = code.read_text().replace("mods=[", "mods=[LocalDpMod(1.0, 1.0, 1.0, 0.1), ")
    code.write_text(f"from flwr.clientapp.mod import LocalDpMod\n{noisy}")
    models = []
    for folder, seed in (("first", "0"), ("again", "0"), ("other", "1")):
        assert "privacy noise" in simulate(app, "--rounds", "1", "--dir", folder, "--seed", seed)
        models.append(result_in(tmp_path)["model"])
    first, again, other = models
    assert again == pytest.approx(first, abs=1e-4)
    assert other != pytest.approx(first, abs=0.1)


def test_placeholder_needs_a_partition(python):
    program = (
        "from pathlib import Path\n"
        "from gradsharding._site.flower_apps.client import Node\n"
        "from gradsharding._site.flower_apps.project import read_app\n"
        "Node(read_app(Path(), [], ['client-id={partition-id}']), 'north')"
    )
    error = python.run(APP, "-c", program, status=1).splitlines()[-1]
    assert "SetupError" in error
    assert "partition-id=VALUE" in error
