"""``gradsharding run`` on a series: chained rounds, failure policies and resumption."""

import json
import re
import time
from contextlib import suppress

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.pointers import write_pointer
from support.resumed_series import run as run_series
from support.round_kit import keys_under, make_round, manifest, run, tensors
from support.series_kit import (
    POINTER,
    fill,
    fill_with_partial_loss,
    outputs,
    pointer,
    series,
    typed,
)
from support.server_step_rounds import loaded, put
from support.snapshots import restore, snapshot

from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.starts import start_round
from gradsharding._tools.verification.verify import verify
from gradsharding.api.pointer import SeriesState, digest_of
from gradsharding.api.series import load_series, parse_series
from gradsharding.api.spec import cli_uid, parse_round
from gradsharding.errors import StoreRefused

AWAITS_REPLACEMENT = r"replace.*digits/1/updates/1\.safetensors"


@pytest.fixture
def series_file(tmp_path):
    def write(**changes):
        file = tmp_path / "series.yaml"
        file.write_text(json.dumps(series(**changes)))
        return str(file)

    return write


@pytest.fixture(scope="module")
def first_round():
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        fill(bucket)
        run_series(bucket, rounds=1)
        return snapshot(bucket)


@pytest.fixture
def after_first_round(bucket, first_round):
    """Start with a finished series of one round, which runs only once for all tests."""
    restore(bucket, first_round)


def test_series_runs_each_round_once(bucket, command, series_file):
    fill(bucket)
    status, out, err = command("run", series_file(), "--json")
    assert status == 0, err
    result = json.loads(out)
    assert result["succeeded"]
    assert [(row["round"], row["reason"]) for row in result["rounds"]] == [
        (number, "Succeeded") for number in (1, 2, 3)
    ]
    for number in (1, 2, 3):
        key = f"digits/{number}/model.safetensors"
        assert verify(bucket, bucket, key).difference is None
        began = json.loads(bucket.get(key + ".manifest.json"))
        before = "digits/0.safetensors" if number == 1 else f"digits/{number - 1}/model.safetensors"
        assert began["base"]["key"] == before
        assert bool(began["state_before"]) == (number > 1)
    last = pointer(bucket)
    assert (last.state, last.round, last.rounds) == (SeriesState.FINISHED, 3, 3)
    assert last.model.key == "digits/3/model.safetensors"
    assert last.model.etag == bucket.stat(last.model.key).etag
    made = json.loads(bucket.get(f"{last.model.key}.manifest.json"))["parts"]
    assert last.model.sha256 == digest_of([part["sha256"] for part in made])
    assert "round 2 of 3" in err
    written = {key: bucket.stat(key).etag for key in outputs(bucket)}
    status, out, err = command("run", series_file())
    assert status == 0, err
    assert re.search(r"3 of 3 .*\b0 ", out)
    assert {key: bucket.stat(key).etag for key in outputs(bucket)} == written


def test_unselected_tensors_carry_over(bucket, command, series_file):
    """The output of each round is the next one's base, and clients need not send all of it."""
    fill(bucket)
    for key in keys_under(bucket, "digits/"):
        if "/updates/" in key:
            values = loaded(bucket, key)
            less = {
                name: (dtype, np.frombuffer(body, np.float32))
                for name, (dtype, body) in values.items()
                if name != "steps"
            }
            less["layer.weight"] = ("F32", less["layer.weight"][1].reshape(-1, 10))
            put(bucket, key, less)
    updates = manifest()["spec"]["updates"]
    updates |= {
        "prefix": "digits/{round}/updates/",
        "maxCount": 3,
        "tensors": {"include": ["layer.*"]},
    }
    status, out, err = command(
        "run", series_file(rounds=2, template={"updates": updates}), "--json"
    )
    assert status == 0, err + out
    first, last = (loaded(bucket, f"digits/{key}.safetensors") for key in ("0", "2/model"))
    assert last["steps"] == first["steps"]
    assert last["layer.weight"] != first["layer.weight"]
    assert "steps" not in loaded(bucket, "digits/2/state/momentum.safetensors")


def test_failed_round_stops_series_until_fixed(bucket, command, series_file):
    fill(bucket, spoil=[2])
    strict = {"aggregation": {"method": "FedAdam", "invalidUpdatePolicy": "Fail"}}
    file = series_file(template=strict)
    status, out, err = command("run", file, "--json")
    assert status == 3
    result = json.loads(out)
    assert result["reason"] == "InvalidUpdate"
    assert result["message"].startswith("round 2: digits/2/updates/1.safetensors ")
    assert outputs(bucket) == ["digits/1/model.safetensors"]
    assert pointer(bucket).state is SeriesState.FAILED
    put(bucket, "digits/2/updates/1.safetensors", typed(tensors(21)))
    status, out, err = command("run", file, "--json")
    assert status == 0, err
    assert [row["round"] for row in json.loads(out)["rounds"]] == [2, 3]
    assert pointer(bucket).state is SeriesState.FINISHED


def test_skip_policy_skips_failed_rounds(bucket, command, series_file):
    fill(bucket, spoil=[1, 3])
    strict = {"aggregation": {"method": "FedAdam", "invalidUpdatePolicy": "Fail"}}
    file = series_file(template=strict, onRoundFailure="Skip")
    status, out, err = command("run", file, "--json")
    assert status == 0, err
    result = json.loads(out)
    assert result["skipped"] == [1, 3]
    assert outputs(bucket) == ["digits/2/model.safetensors"]
    began = json.loads(bucket.get("digits/2/model.safetensors.manifest.json"))
    assert began["base"]["key"] == "digits/0.safetensors"
    assert began["state_before"] == {}
    status, out, _ = command("run", file, "--json")
    assert status == 0
    assert json.loads(out)["rounds"] == []


@pytest.mark.soak  # tests/simulation covers the logic.
def test_retry_policy_limits_attempts(bucket, command, series_file):
    fill(bucket, spoil=[1])
    updates = series()["spec"]["template"]["updates"] | {"deadlineSeconds": 1}
    strict = {"aggregation": {"method": "FedAdam", "invalidUpdatePolicy": "Fail"}}
    file = series_file(template=strict | {"updates": updates}, onRoundFailure="Retry", retries=2)
    states = []

    def after(op, key):
        if key == POINTER and op in ("put_new", "put_over"):
            states.append((pointer(bucket).state, pointer(bucket).round))

    bucket.store.after = after
    status, out, err = command("run", file, "--json")
    assert status == 3
    assert [row["round"] for row in json.loads(out)["rounds"]] == [1, 1, 1]
    assert re.search(r"round 1 failed.*\b2 .*InvalidUpdate", err)
    assert re.search(AWAITS_REPLACEMENT, err)
    bad = bucket.stat("digits/1/updates/1.safetensors").etag
    assert pointer(bucket).unusable == (bad,)
    assert [state for state, _ in states] == ["Collecting", "Aggregating"] * 3 + ["Failed"]


def test_retry_without_pointer_awaits_no_replacement(bucket, command, series_file):
    fill(bucket, spoil=[1])
    updates = series()["spec"]["template"]["updates"] | {"deadlineSeconds": 1}
    strict = {"aggregation": {"method": "FedAdam", "invalidUpdatePolicy": "Fail"}}
    file = series_file(
        template=strict | {"updates": updates}, onRoundFailure="Retry", retries=1, pointer=None
    )
    status, _, err = command("run", file)
    assert status == 3
    assert re.search(r"round 1 failed.*\b1 .*InvalidUpdate", err)
    assert not re.search(AWAITS_REPLACEMENT, err)


@pytest.mark.usefixtures("after_first_round")
def test_foreign_output_is_rejected(command, series_file):
    other = {"aggregation": {"method": "FedYogi"}}
    status, _, err = command("run", series_file(template=other))
    assert status == 2
    assert re.search(r"digits/1/model\.safetensors .*digits-1.*aggregation\.method", err)


def foreign_round(number, **aggregation):
    """A round outside of the series that writes the same output."""
    template = series()["spec"]["template"]
    text = json.dumps(template).replace("{round}", str(number))
    spec = json.loads(text)
    spec["aggregation"] |= {"base": {"key": "digits/0.safetensors"}} | aggregation
    return parse_round(
        {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationRound",
            "metadata": {"name": "foreign"},
            "spec": spec,
        }
    )


@pytest.mark.usefixtures("after_first_round")
def test_foreign_failure_does_not_hide_success(bucket, command, series_file):
    other = foreign_round(1, serverLearningRate=0.5)
    finished = run(
        make_round(bucket, "foreign", wait=False, spec=other, clock=time.time, started=time.time()),
        InlinePlatform(bucket.origin),
    )
    assert finished.reason == "OutputExists"
    status, out, err = command("run", series_file(rounds=2), "--json")
    assert status == 0, err
    assert [row["round"] for row in json.loads(out)["rounds"]] == [2]


def test_foreign_failure_does_not_hide_skip(bucket, command, series_file):
    fill(bucket, spoil=[1])
    strict = {"aggregation": {"method": "FedAdam", "invalidUpdatePolicy": "Fail"}}
    file = series_file(rounds=2, template=strict, onRoundFailure="Skip")
    assert command("run", file)[0] == 0
    other = foreign_round(1, invalidUpdatePolicy="Fail", serverLearningRate=0.5)
    finished = run(
        make_round(bucket, "foreign", wait=False, spec=other, clock=time.time, started=time.time()),
        InlinePlatform(bucket.origin),
    )
    assert finished.reason == "InvalidUpdate"
    status, out, err = command("run", file, "--json")
    assert status == 0, err
    result = json.loads(out)
    assert (result["rounds"], result["skipped"]) == ([], [1])


@pytest.mark.usefixtures("after_first_round")
def test_foreign_pointer_is_not_overwritten(bucket, command, series_file):
    body = bucket.get(POINTER).replace(b'"digits"', b'"others"')
    bucket.put(POINTER, body)
    status, _, err = command("run", series_file())
    assert status == 2
    assert "'others'" in err
    assert bucket.get(POINTER) == body


def test_series_with_same_name_does_not_take_pointer(bucket, command, series_file):
    fill(bucket)
    first = load_series(json.dumps(series()), "series.yaml")
    write_pointer(bucket, first, SeriesState.COLLECTING, 1, None)
    body = bucket.get(POINTER)
    copied = manifest()["spec"]["updates"] | {"prefix": "copy/{round}/updates/", "maxCount": 3}
    status, _, err = command("run", series_file(template={"updates": copied}))
    assert status == 2
    assert re.search(f"{POINTER} .*digits", err)
    assert bucket.get(POINTER) == body


@pytest.mark.usefixtures("after_first_round")
def test_unusable_state_is_not_skipped(bucket, command, series_file):
    """Otherwise every remaining round would fail the same way and the series would finish."""
    bucket.delete(keys_under(bucket, "digits/1/state/"))
    status, out, _ = command("run", series_file(onRoundFailure="Skip"), "--json")
    reasons = [(row["round"], row["reason"]) for row in json.loads(out)["rounds"]]
    assert (status, reasons) == (3, [(2, "StateUnusable")])
    assert (pointer(bucket).state, pointer(bucket).round) == (SeriesState.FAILED, 2)


def test_shorter_run_does_not_finish_advanced_series(bucket, command, series_file):
    fill(bucket)

    def before(op, key):
        if key == POINTER and op == "put_over" and bucket.stat("digits/1/model.safetensors"):
            bucket.store.before = lambda _op, _key: None
            ahead = load_series(json.dumps(series()), "series.yaml")
            write_pointer(bucket, ahead, SeriesState.COLLECTING, 2, 1)

    bucket.store.before = before
    assert command("run", series_file(rounds=1))[0] == 0
    assert pointer(bucket).collects(2)


def test_missing_initial_model_is_rejected(bucket, command, series_file):
    fill(bucket)
    bucket.delete(["digits/0.safetensors"])
    status, _, err = command("run", series_file())
    assert status == 2
    assert re.search(r"federation/digits/0\.safetensors .*[Uu]pload", err)


@pytest.mark.usefixtures("after_first_round")
def test_lost_model_is_recomputed_after_suggested_fix(bucket, command, series_file):
    file, key = series_file(rounds=2), "digits/2/model.safetensors"
    assert command("run", file)[0] == 0
    made = loaded(bucket, key)
    bucket.delete([key])
    status, _, err = command("run", file)
    assert status == 2
    assert re.search(f"federation/{key} .*round 2", err)
    assert f"{key}.manifest.json" in err
    bucket.delete([f"{key}.manifest.json"])
    status, out, err = command("run", file, "--json")
    assert status == 0, err
    assert [row["round"] for row in json.loads(out)["rounds"]] == [2]
    assert loaded(bucket, key) == made
    assert verify(bucket, bucket, key).difference is None


@pytest.mark.parametrize("option", [["--no-wait"], ["--output-key", "m.safetensors"]])
def test_single_round_options_are_rejected(command, series_file, option):
    status, _, err = command("run", series_file(), *option)
    assert status == 2
    assert option[0] in err
    assert "series" in err


def test_round_skipped_by_operator_stays_skipped(bucket, command, series_file):
    fill(bucket, spoil=[1])
    strict = {"aggregation": {"method": "FedAdam", "invalidUpdatePolicy": "Fail"}}
    first = parse_series(series(template=strict, onRoundFailure="Skip")).round(1, None)
    finished = run(
        make_round(
            bucket, "of-a-cluster", wait=False, spec=first, clock=time.time, started=time.time()
        ),
        InlinePlatform(bucket.origin),
    )
    assert finished.reason == "InvalidUpdate"
    file = series_file(rounds=2, template=strict, onRoundFailure="Skip")
    status, out, err = command("run", file, "--json")
    assert status == 0, err
    result = json.loads(out)
    assert ([row["round"] for row in result["rounds"]], result["skipped"]) == ([2], [1])


def test_series_fails_if_every_round_fails(bucket, command, series_file):
    fill(bucket, spoil=[1, 2])
    strict = {"aggregation": {"method": "FedAdam", "invalidUpdatePolicy": "Fail"}}
    file = series_file(rounds=2, template=strict, onRoundFailure="Skip")
    status, out, err = command("run", file, "--json")
    result = json.loads(out)
    assert (status, result["succeeded"], result["reason"]) == (3, False, "RoundFailed")
    assert err.splitlines()[-1] == f"error: {result['message']}"
    assert pointer(bucket).state is SeriesState.FAILED


def test_resumed_aggregation_does_not_reopen_collection(bucket, command, series_file):
    fill(bucket)
    file, states = series_file(rounds=1), []

    def stop(op, key):
        if key.endswith("/1/plan.json") and op == "put_new":
            raise StoreRefused("not now", "AccessDenied")

    bucket.store.after = stop
    assert command("run", file)[0] == 4

    def note(op, key):
        if key == POINTER and op in ("put_new", "put_over"):
            states.append(pointer(bucket).state)

    bucket.store.after = note
    status, _, err = command("run", file)
    assert status == 0, err
    assert states == ["Aggregating", "Finished"]


def plain_mean(**changes):
    output = {"bucket": "federation", "key": "digits/{round}/model.safetensors"}
    return {"template": {"aggregation": {}, "output": output}} | changes


def test_plain_mean_does_not_adopt_unrelated_output(bucket, command, series_file):
    fill(bucket, rounds=(1,))
    for i in range(3):
        put(bucket, f"digits/2/updates/{i}.safetensors", {"loss": ("F32", np.ones(1, np.float32))})
    changes = plain_mean(rounds=2)
    changes["template"]["updates"] = series()["spec"]["template"]["updates"] | {
        "deadlineSeconds": 1
    }
    status, _, err = command("run", series_file(**changes))
    assert status == 3
    assert re.search(r"3 rejected.*shares no tensor.*'loss'", err)
    assert outputs(bucket) == ["digits/1/model.safetensors"]
    assert pointer(bucket).model.key == "digits/1/model.safetensors"


def test_model_of_plain_mean_is_outside_the_digest():
    parsed = parse_series(series(**plain_mean()))
    without = parse_series(series(**plain_mean(initialModel=None))).round(2, None)
    assert without.updates.model is None
    assert parsed.round(2, None).updates.model.key == "digits/0.safetensors"
    assert parsed.round(2, 1).digest() == without.digest()


def test_series_continues_from_its_own_last_output(bucket, command, series_file):
    fill(bucket, rounds=(1, 2))
    assert command("run", series_file(**plain_mean(rounds=1)))[0] == 0
    model = {"key": "digits/1/model.safetensors"}
    status, _, err = command(
        "run", series_file(**plain_mean(rounds=1, firstRound=2, initialModel=model))
    )
    assert status == 0, err


def stop_before_manifest(bucket, start):
    """Call ``start``, and refuse the manifest of the first round, whose model is then written."""

    def refuse(op, key):
        if op == "put" and key == "digits/1/model.safetensors.manifest.json":
            raise StoreRefused("interrupted", "AccessDenied")

    bucket.store.before = refuse
    with suppress(StoreRefused):
        start()
    bucket.store.before = lambda _op, _key: None
    assert outputs(bucket) == ["digits/1/model.safetensors"]
    assert bucket.stat("digits/1/model.safetensors.manifest.json") is None


@pytest.mark.parametrize("has_failed", [False, True])
def test_committed_round_of_another_runner_is_not_skipped(bucket, command, series_file, has_failed):
    fill(bucket)
    spec = parse_series(series()).round(1, None)

    def attempt(uid):
        round_ = make_round(
            bucket, uid, wait=False, spec=spec, clock=time.time, started=time.time()
        )
        return run(round_, InlinePlatform(bucket.origin))

    stop_before_manifest(bucket, lambda: attempt("operator"))
    if has_failed:  # a run that had started before the model appeared
        assert attempt(cli_uid(spec)).reason == "OutputExists"
    file = series_file(onRoundFailure="Skip", rounds=2)
    status, _, err = command("run", file)
    assert status == 2
    assert re.search(r"digits/1/model\.safetensors .*manifest", err)
    assert attempt("operator").succeeded
    status, out, err = command("run", file, "--json")
    assert (status, json.loads(out)["skipped"]) == (0, []), err


def test_own_round_resumes_between_output_and_manifest(bucket, command, series_file):
    fill(bucket)
    file = series_file(onRoundFailure="Skip", rounds=1)
    stop_before_manifest(bucket, lambda: command("run", file))
    status, out, err = command("run", file, "--json")
    assert (status, json.loads(out)["skipped"]) == (0, []), err


def test_series_that_has_begun_on_a_shared_prefix_stops(bucket, command, series_file):
    fill(bucket)
    status, out, err = command("run", series_file(rounds=1), "--json")
    assert (status, json.loads(out).get("warnings")) == (0, None), err
    output = {"bucket": "federation", "key": "other/{round}/model.safetensors"}
    template = {"output": output, "aggregation": {}}
    spec = parse_series(series(template=template, pointer=None))
    start_round(spec, bucket, bucket, SeriesProgress(1, None, 0, ()), resume=True)
    file = series_file(template=template, pointer=None, retention={"rounds": 2})
    for _ in ("first run", "restart"):
        status, _, err = command("run", file)
        assert status == 2
        assert "federation/digits/1/model.safetensors" in err
        assert len(keys_under(bucket, "digits/1/updates/")) == 3
    assert bucket.stat("other/1/model.safetensors") is None

    bucket.delete([*keys_under(bucket, "digits/1/updates/"), "digits/1/updates.owner.series.json"])
    fill(bucket, rounds=[1])
    assert command("run", file)[0] == 0


def test_partial_metric_is_shown_and_is_not_the_best(bucket, command, series_file, tmp_path):
    fill_with_partial_loss(bucket)
    default = series()["spec"]["template"]
    template = {
        "updates": default["updates"] | {"maxCount": 2},
        "aggregation": {},
        "output": {"bucket": "federation", "key": default["output"]["key"]},
    }
    file = series_file(template=template, initialModel=None, best={"metric": "loss", "mode": "Min"})
    status, out, err = command("run", file)
    assert status == 0, err
    assert "loss 0.3 (1% of the weight)" in out
    assert "loss 0.3 (1% of the weight)" in err
    assert re.search(r"PartialMetrics: round 3 .* 10\b.* 1000 ", err)
    result = json.loads(command("run", file, "--json")[1])
    assert (result["best"]["round"], result["coverage"]) == (2, {"loss": 0.01})
    report = json.loads(command("report", file, "--json")[1])
    assert report["best"] == result["best"]
    assert [row["coverage"] for row in report["rounds"]] == [{}, {}, {"loss": 0.01}]
    page = tmp_path / "report.html"
    assert "loss covers 1% of the weight" in command("report", file, "--html", str(page))[1]
    assert "round 3: 0.3, covers 1% of the weight" in page.read_text()
