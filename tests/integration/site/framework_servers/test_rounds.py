"""The rounds that the Flower and NVFlare adapters build and run."""

import json
import shlex
import sys

import numpy as np
import pytest

from gradsharding._site.framework_servers.models import send
from gradsharding._site.framework_servers.rounds import Rounds, unnamed_statistics
from gradsharding.errors import ResourceError
from gradsharding.flower_nvflare.place import Place
from gradsharding_reducer.methods import METHODS, built_in


@pytest.fixture
def place(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    return Place("http://127.0.0.1:9000", "federation", "us-east-1")


@pytest.mark.parametrize("name", built_in())
def test_every_method_works_with_default_parameters(name, place):
    aggregation = {"method": name}
    if METHODS[name].needs_everyone:
        aggregation["invalidUpdatePolicy"] = "Fail"
    rounds = Rounds("test", place, "folder", None, aggregation, {}, 3, ("gradsharding", "run"))
    assert rounds.updates(1).endswith("/1/updates/")


def test_custom_method_is_rejected_before_any_client_trains(place):
    function = {"file": "own.py", "function": "own", "sha256": "0" * 64}
    aggregation = {"method": "Custom", "custom": function}
    with pytest.raises(ResourceError, match="Custom is not supported"):
        Rounds("test", place, "folder", None, aggregation, {}, 3, ("gradsharding", "run"))


@pytest.mark.parametrize("in_one_line", [True, False])
def test_run_returns_updates_that_were_left_out(in_one_line, place):
    roles = ("rejected", "excluded", "unchosen", "surplus")
    result = json.dumps({"updates": {role: [{"key": role, "reason": "r"}] for role in roles}})
    command = (sys.executable, "-c", f"print({result!r})")
    line = shlex.join(command) if in_one_line else command
    rounds = Rounds("test", place, "folder", None, {}, {}, 3, line)
    assert rounds.run(1, 7) == set(roles)


def test_warnings_are_logged_once_and_invalid_updates_each_round(place):
    result = {
        "updates": {"rejected": [{"key": "a.safetensors", "reason": "has a NaN"}]},
        "warnings": [{"code": "LowPrecisionBase", "message": "100% F16"}],
    }
    command, log = (sys.executable, "-c", f"print({json.dumps(result)!r})"), []
    rounds = Rounds("test", place, "folder", None, {}, {}, 1, command, warn=log.append)
    for number in (1, 2):
        rounds.run(number, 3)
    assert log[0] == "LowPrecisionBase: 100% F16"
    assert ["'a.safetensors': has a NaN" in line for line in log[1:]] == [True, True]


def test_clients_may_differ_in_float_dtype(seaweedfs, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.delenv("AWS_SESSION_TOKEN", raising=False)
    place = Place(seaweedfs.endpoint, seaweedfs.create_bucket("mixed-dtypes").name, "us-east-1")
    command = (sys.executable, "-m", "gradsharding", "run")
    rounds = Rounds("test", place, "folder", None, {}, {}, 3, command)
    rounds.begin({"w": np.zeros(2, "f4")})
    for value, dtype in ((1, "f4"), (2, "f4"), (6, "f2")):
        key = f"{rounds.updates(1)}{value}.safetensors"
        send(rounds.store, key, {"w": np.full(2, value, dtype)}, 1)
    assert rounds.run(1, 3) == set()
    np.testing.assert_array_equal(rounds.download()["w"], np.full(2, 3, "f4"), strict=True)


BATCH_NORM = [(4, 3), (4,), (4,), (4,), (4,), ()]


@pytest.mark.parametrize(
    ("name", "shapes", "aggregation", "is_warned"),
    [
        ("{}", BATCH_NORM, {"method": "FedAdam"}, True),
        ("{}", BATCH_NORM, {"noise": {"multiplier": 1}}, True),
        ("{}", BATCH_NORM, {"method": "FedAvg"}, False),
        ("{}", BATCH_NORM, {"method": "FedAdam", "buffers": []}, False),
        ("bn.{}.running_var", BATCH_NORM, {"method": "FedAdam"}, False),
        ("{}", [(4, 3), (4,), (4, 4), (4,)], {"method": "FedAdam"}, False),
    ],
)
def test_positional_statistics_are_reported(name, shapes, aggregation, is_warned):
    arrays = {name.format(number): np.zeros(shape) for number, shape in enumerate(shapes)}
    warning = unnamed_statistics(arrays, aggregation)
    assert (warning and warning.code) == ("BuffersUnmatched" if is_warned else None)


def test_place_keeps_the_path_that_exported_nvflare_jobs_store():
    assert Place.__module__ == "gradsharding.flower_nvflare.place"
