"""``run`` refuses settings that would give a wrong model, and the advice of each error works."""

import json
import re
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.round_kit import keys_under
from support.series_kit import POINTER, fill, pointer, series

from gradsharding._coordinator.series.session import SeriesSession
from gradsharding._coordinator.series.starts import start_round
from gradsharding.api.pointer import SeriesState
from gradsharding.api.series import parse_series

UPDATES = series()["spec"]["template"]["updates"]
OUTPUT = {"bucket": "federation", "key": "digits/{round}/model.safetensors"}
NAMED = {"fc.weight": (4, 4), "bn.weight": (4,), "bn.running_var": (4,), "table": (3,)}
UNNAMED = {f"arr_{index}": (4,) if index else (4, 4) for index in range(5)}


@pytest.fixture
def run(bucket, command, tmp_path, monkeypatch):
    """Return a function that runs a series of one round, and returns its exit status and errors."""
    monkeypatch.setenv("GRADSHARDING_NOISE_SECRET", "0123456789abcdef" * 4)

    def run(**changes):
        (tmp_path / "series.yaml").write_text(json.dumps(series(**{"rounds": 1} | changes)))
        status, _, err = command("run", str(tmp_path / "series.yaml"))
        return status, " ".join(err.split())

    return run


def fill_with(bucket, shapes):
    def put(key, value):
        arrays = {name: np.full(shape, value, "f4") for name, shape in shapes.items()}
        bucket.put(key, safetensors.numpy.save(arrays, {"num_examples": "1"}))

    put("digits/0.safetensors", 0.02)
    for site in range(3):
        put(f"digits/1/updates/{site}.safetensors", 0.01)


def adam(**fields):
    return {"aggregation": {"method": "FedAdam"} | fields}


def noisy(multiplier, **fields):
    aggregation = {"weighting": "Uniform", "clipping": {"maxNorm": 1}}
    if multiplier is not None:
        aggregation["noise"] = {"multiplier": multiplier}
    return {"aggregation": aggregation, "output": OUTPUT} | fields


def open_first_round(bucket, **changes):
    """Record the round without the checks of a new series, as an earlier release did."""
    spec = parse_series(series(**{"rounds": 1} | changes))
    session = SeriesSession(spec, bucket, bucket, bucket)
    start_round(spec, bucket, bucket, session.observe(), resume=True)


@pytest.mark.parametrize(
    ("shapes", "fields", "variance"),
    [(NAMED, {"buffers": ["table"]}, "bn.running_var"), (UNNAMED, {}, "arr_4")],
    ids=["omitted", "unnamed"],
)
def test_optimizer_does_not_step_statistics(bucket, run, shapes, fields, variance):
    fill_with(bucket, shapes)
    status, err = run(template=adam(**fields))
    assert (status, bucket.stat(POINTER)) == (2, None)
    buffers = json.loads(re.search(r'\[".*?"\]', err)[0])
    assert run(template=adam(buffers=buffers))[0] == 0
    model = safetensors.numpy.load(bucket.get("digits/1/model.safetensors"))
    np.testing.assert_allclose(model[variance], 0.01)


@pytest.mark.parametrize(
    ("shapes", "template"),
    [
        (NAMED, adam()),
        (
            NAMED,
            adam(buffers=["table"]) | {"updates": UPDATES | {"tensors": {"exclude": ["bn.*"]}}},
        ),
        (UNNAMED, adam(buffers=[])),
        (UNNAMED, {"aggregation": {}, "output": OUTPUT}),
        ({"arr_0": (4, 4), "arr_1": (4,), "arr_2": (2, 4), "arr_3": (2,)}, adam()),
    ],
    ids=["usual names", "local statistics", "no buffers", "no optimizer", "no normalization"],
)
def test_series_without_stepped_statistics_starts(bucket, run, shapes, template):
    fill_with(bucket, shapes)
    status, err = run(template=template)
    assert status == 0, err


def excluding(*patterns):
    updates = UPDATES | {"tensors": {"exclude": list(patterns)}}
    return {"aggregation": {}, "output": OUTPUT, "updates": updates}


@pytest.mark.parametrize(
    ("body", "head", "mistake", "meant"),
    [
        ("body.weight", "head.weight", "head", "head.*"),
        ("body/kernel", "head/kernel", "head", "head/*"),
        ("body.weight", "head.weight", "Head.*", "head.*"),
        ("net.body.weight", "net.head.weight", "head.*", "net.head.*"),
        ("a.net.body.weight", "a.net.Head.weight", "net.head", "a.net.Head.*"),
    ],
)
def test_exclusion_that_narrowly_misses_is_refused(bucket, run, body, head, mistake, meant):
    fill_with(bucket, {body: (4,), head: (4,)})
    status, err = run(template=excluding(mistake))
    assert (status, bucket.stat(POINTER)) == (2, None)
    assert f"'{mistake}'" in err
    assert f"'{head}'" in err
    assert run(template=excluding(meant))[0] == 0
    assert list(safetensors.numpy.load(bucket.get("digits/1/model.safetensors"))) == [body]


@pytest.mark.parametrize("patterns", [["fc.*"], ["conv", "conv.*"], ["con"]])
def test_exclusion_may_name_what_the_model_lacks(bucket, run, patterns):
    fill_with(bucket, {"block.se.fc.weight": (4,), "conv.weight": (4,)})
    status, err = run(template=excluding(*patterns))
    assert status == 0, err


def test_series_that_has_begun_keeps_its_exclusion(bucket, run):
    fill_with(bucket, {"body.weight": (4,), "head.weight": (4,)})
    open_first_round(bucket, template=excluding("head"))
    status, err = run(template=excluding("head"))
    assert status == 0, err


def test_mean_of_only_integers_is_refused_and_works_in_f64(bucket, run):
    def run_with(dtype):
        for key, count in [("0", 0), ("1/updates/0", 5), ("1/updates/1", 5), ("1/updates/2", 4)]:
            content = safetensors.numpy.save({"n": np.full(1, count, dtype)}, {"num_examples": "1"})
            bucket.put(f"digits/{key}.safetensors", content)
        return run(template={"aggregation": {}, "output": OUTPUT})

    status, err = run_with("i8")
    assert (status, bucket.stat(POINTER)) == (2, None)
    assert "F64" in err
    assert run_with("f8")[0] == 0
    model = safetensors.numpy.load(bucket.get("digits/1/model.safetensors"))
    assert 3 * model["n"] == pytest.approx([14])


def test_modular_sum_starts_from_only_integers(bucket, run):
    for key, count in [("0", 0), ("1/updates/0", 5), ("1/updates/1", 5), ("1/updates/2", 4)]:
        content = safetensors.numpy.save({"n": np.full(1, count, "u4")}, {"num_examples": "1"})
        bucket.put(f"digits/{key}.safetensors", content)
    aggregation = {"method": "ModularSum", "weighting": "Uniform", "invalidUpdatePolicy": "Fail"}

    status, err = run(template={"aggregation": aggregation, "output": OUTPUT})

    assert status == 0, err
    assert safetensors.numpy.load(bucket.get("digits/1/model.safetensors"))["n"].tolist() == [14]


@pytest.mark.parametrize(
    ("method", "name", "value"),
    [
        ("FedTrimmedAvg", "beta", 0.34),
        ("MultiKrum", "keep", 2),
        ("Bulyan", "byzantine", 0),
        ("FedAdagrad", "serverLearningRate", 0.01),
    ],
)
def test_default_that_defeats_the_method_is_refused(bucket, run, method, name, value):
    fill(bucket)
    aggregation = {"method": method, "weighting": "Uniform"}
    template = {"updates": UPDATES | {"minCount": 3}}
    if method != "FedAdagrad":
        template["output"] = OUTPUT
    status, err = run(template=template | {"aggregation": aggregation})
    assert (status, f"aggregation.{name}" in err) == (2, True)
    assert run(template=template | {"aggregation": aggregation | {name: value}})[0] == 0


def test_series_that_has_begun_finishes_with_such_settings(bucket, run):
    fill_with(bucket, UNNAMED)
    changes = {"template": {"aggregation": {"method": "FedAdagrad"}}, "best": {"metric": "loss"}}
    open_first_round(bucket, **changes)
    status, err = run(**changes)
    assert status == 0, err


@pytest.mark.parametrize("keeps_pointer", [False, True])
def test_copied_file_needs_its_own_updates_prefix(bucket, run, keeps_pointer):
    fill(bucket)
    assert run()[0] == 0
    copy = {"aggregation": {}, "output": OUTPUT | {"key": "other/{round}/model.safetensors"}}
    fields = {} if keeps_pointer else {"pointer": None}
    status, err = run(template=copy, **fields)
    assert (status, keys_under(bucket, "other/")) == (2, [])
    assert "updates.prefix" in err
    for key in keys_under(bucket, "digits/2/updates/"):
        bucket.put(key.replace("digits/2", "other/1"), bucket.get(key))
    copy["updates"] = UPDATES | {"prefix": "other/{round}/updates/"}
    assert run(template=copy, **fields)[0] == 0


@pytest.mark.parametrize("multiplier", [None, 0.5])
def test_noise_cannot_be_lowered_but_raised(bucket, run, multiplier):
    fill(bucket)
    assert run(template=noisy(1))[0] == 0
    status, err = run(rounds=2, template=noisy(multiplier))
    assert (status, bucket.stat("digits/2/model.safetensors")) == (2, None)
    assert "at least 1.0" in err
    assert run(rounds=2, template=noisy(2))[0] == 0


def test_noise_of_a_discarded_round_counts(bucket, run):
    fill(bucket)
    assert run(template=noisy(1))[0] == 0
    assert run(rounds=2, discardedRounds=[1], template=noisy(None))[0] == 2


def test_noise_stays_once_the_first_update_has_arrived(bucket, run):
    fill(bucket)
    open_first_round(bucket, template=noisy(1))
    assert run(template=noisy(0.5))[0] == 2


def test_series_that_has_finished_before_its_later_rounds_stays_finished(bucket, run):
    fill(bucket)
    assert run()[0] == 0
    finished = pointer(bucket)
    assert run(rounds=2)[0] == 0
    assert run()[0] == 2

    bucket.put(POINTER, finished.to_json())  # as an earlier release wrote for fewer rounds
    assert (run()[0], pointer(bucket)) == (0, finished)


def test_three_last_failures_fail_a_series_unless_it_has_finished(bucket, run, command, tmp_path):
    fill(bucket, rounds=(1, 2, 3, 4), spoil=(2, 3, 4))
    fields = {"rounds": 4, "onRoundFailure": "Skip", "template": adam(invalidUpdatePolicy="Fail")}

    def reported_state():
        return json.loads(command("report", str(tmp_path / "series.yaml"), "--json")[1])["state"]

    status, err = run(**fields)
    assert (status, pointer(bucket).state, reported_state()) == (3, SeriesState.FAILED, "Failed")
    assert "s3://federation/digits/1/model.safetensors" in err
    assert pointer(bucket).model.key == "digits/1/model.safetensors"

    finished = replace(pointer(bucket), state=SeriesState.FINISHED)  # as an earlier release wrote
    bucket.put(POINTER, finished.to_json())
    assert (run(**fields)[0], pointer(bucket), reported_state()) == (0, finished, "Finished")
