"""A site's deadline, late updates and evaluations, against real rounds."""

import asyncio
import json
import shlex
import sys
import time
from email.utils import formatdate

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.slow_site_series import MAX_STALENESS, LateSeries
from support.stepped_series import POINTER, initial_tensors, model_key, noise, update_key

from gradsharding._shared.documents.invitation import Receipt
from gradsharding._shared.store.wire.response import Response
from gradsharding._site.federation.deadline import DeadlineEstimate
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.cli import main
from gradsharding.client import AsyncFederation, TooLate, load
from gradsharding.errors import ObjectGone, UpdateError

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="the trainers are shell scripts")


@pytest.fixture
def series(request, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with (
        MemoryStore() as store,
        LateSeries(store.bucket("federation"), tmp_path, getattr(request, "param", None)) as series,
    ):
        yield series


def trained(series, client, step):
    series.download(client)
    tensors = load(series.model)
    return {**tensors, "w": tensors["w"] + np.float32(step)}


def used(manifest):
    return [one["key"] for one in manifest["participants"] if one["key"].endswith("/a.safetensors")]


def pointer(series):
    return Pointer.from_json(series.bucket.get(POINTER), POINTER)


def is_waiting(series, client):
    try:
        client.wait(timeout_seconds=0, tell=series.messages.append)
    except TimeoutError:
        return True
    return False


@pytest.mark.parametrize(("date", "offset"), [(1000, 0), (999, 0), (1020, 21), (400, -599)])
def test_deadline_is_on_the_local_clock(date, offset):
    estimate = DeadlineEstimate()
    response = Response(200, {"Date": formatdate(date, usegmt=True)}, b"")
    estimate.observe_clock(response, 999.9, 1000)
    assert estimate.finish_by(5000) == 5000 - offset - 2


def test_margin_follows_the_download_and_then_the_previous_upload():
    estimate = DeadlineEstimate()
    estimate.record_download(time.monotonic() - 1000)
    assert estimate.finish_by(0) == pytest.approx(-4000, rel=0.05)
    estimate.record_upload(time.monotonic() - 10_000)
    assert estimate.finish_by(0) == pytest.approx(-15_000, rel=0.05)


def test_unfinished_upload_widens_the_margin_until_one_finishes():
    estimate = DeadlineEstimate()
    estimate.record_unfinished_upload(time.monotonic() - 10_000)
    assert estimate.finish_by(0) == pytest.approx(-15_000, rel=0.05)
    estimate.record_upload(time.monotonic() - 2000)
    assert estimate.finish_by(0) == pytest.approx(-3000, rel=0.05)


def test_deadline_precedes_that_of_the_returned_round(series):
    client = AsyncFederation(urls=series.file, state_dir=series.state)
    assert client.deadline is None
    series.publish(deadline=5000.0)
    asyncio.run(client.wait())
    assert 4900 < client.deadline < 5000


def test_late_update_is_a_delta_against_the_model_it_was_trained_from(series):
    client = series.client()
    weights = trained(series, client, 0.5)
    series.close()
    assert client.upload(weights, num_examples=1).key == update_key(1)
    stored = series.bucket.get(update_key(1))
    assert b"Deltas" in stored
    expected = weights["w"] - initial_tensors()["w"]
    assert np.array_equal(safetensors.numpy.load(stored)["w"], expected)
    assert is_waiting(series, client)
    assert used(series.close()) == [update_key(1)]
    series.download(client)
    assert (client.participation.used, series.messages) == (1, [])


@pytest.mark.parametrize("rounds_behind", [0, 1])
def test_restarted_site_waits_until_its_update_is_used(series, rounds_behind):
    client = series.client()
    weights = trained(series, client, 0.5)
    for _ in range(rounds_behind):
        series.close()
    client.upload(weights, num_examples=1)
    restarted = series.client()
    assert is_waiting(series, restarted)
    series.close()
    assert not is_waiting(series, restarted)
    assert not is_waiting(series, series.client())
    assert series.messages == []


def test_update_is_too_late_once_no_round_can_use_it(series):
    client = series.client()
    weights = trained(series, client, 0.5)
    for _ in range(MAX_STALENESS + 1):
        series.close()
    with pytest.raises(TooLate, match="round 1"):
        client.upload(weights, num_examples=1)
    assert series.bucket.stat(update_key(1)) is None


def test_site_moves_on_when_its_update_expires(series):
    client = series.client()
    client.upload(trained(series, client, 0.5), num_examples=1)
    series.bucket.delete([update_key(1)])
    for _ in range(MAX_STALENESS):
        series.close()
        assert is_waiting(series, client)
    series.close()
    assert not is_waiting(series, client)
    assert ["expired" in message for message in series.messages] == [True]


def test_site_moves_on_when_its_update_is_refused(series):
    client = series.client()
    weights = trained(series, client, 0.5)
    series.close()
    client.upload(weights, num_examples=1)
    series.bucket.put(update_key(1), b"damaged")
    (row,) = series.close()["rejected"]
    assert not is_waiting(series, client)
    assert [row["reason"] in message for message in series.messages] == [True]


@pytest.mark.parametrize("series", ["Int4"], indirect=True)
def test_residual_of_a_late_update_is_applied_once(series):
    client = series.client()
    weights = trained(series, client, noise(1))
    series.close()
    client.upload(weights, num_examples=1)
    series.round, current = 1, series.round
    error = weights["w"].astype(np.float64) - initial_tensors()["w"] - series.decoded()
    series.round = current
    assert used(series.close()) == [update_key(1)]
    second = series.train(series.client(), 0)
    assert np.abs(second.sent - error).max() < np.abs(error).max() / 7
    series.close()
    assert np.abs(series.train(series.client(), 0).sent).max() < np.abs(error).max() / 7


def test_upload_command_takes_only_deltas_for_a_named_round(series):
    series.close()
    command = ["upload", str(series.model), "--urls", str(series.file)]
    safetensors.numpy.save_file(initial_tensors(), series.model, {"num_examples": "1"})
    assert main([*command, "--round", "1"]) == 2
    marks = {"num_examples": "1", "gradsharding.content": "Deltas"}
    safetensors.numpy.save_file(initial_tensors(), series.model, marks)
    assert main(command) == 2
    assert series.bucket.stat(update_key(1)) is series.bucket.stat(update_key(2)) is None
    assert main([*command, "--round", "1"]) == 0
    assert series.bucket.get(update_key(1)) == series.model.read_bytes()


def test_evaluation_describes_the_downloaded_model(series):
    client = series.client()
    series.download(client)
    assert client.submit_evaluation({"accuracy": 0.5, "hd95": float("inf"), "loss": "low"}, 40)
    stored = series.evaluation(0)
    assert stored.model == (model_key(0), series.bucket.stat(model_key(0)).etag)
    assert (stored.metrics, stored.num_examples) == ({"accuracy": 0.5, "hd95": float("inf")}, 40)
    assert not client.submit_evaluation({})
    with pytest.raises(UpdateError, match="-1"):
        client.submit_evaluation({"accuracy": 0.5}, -1)
    series.close()
    client.poll()
    assert not client.submit_evaluation({"accuracy": 0.9})
    assert (series.evaluation(0), series.evaluation(1)) == (stored, None)


def test_best_model_is_downloaded_without_changing_the_round(series):
    client, best = series.client(), series.folder / "best.safetensors"
    command = ["download", "--urls", str(series.file), "--best", str(best)]
    with pytest.raises(ObjectGone, match="no best model"):
        client.download(best, best=True)
    assert main(command) == 4
    series.close()
    model = pointer(series).model
    series.close()
    series.publish(best=model)
    weights = trained(series, client, 0)
    client.download(best, best=True)
    assert best.read_bytes() == series.bucket.get(model_key(1))
    client.upload(weights, num_examples=1)
    assert not safetensors.numpy.load(series.bucket.get(update_key(3)))["w"].any()
    best.unlink()
    assert main(command) == 0
    assert best.read_bytes() == series.bucket.get(model_key(1))


def join(series, trainer, evaluator, *steps):
    """Run ``join``, and each (condition, action) at the first pointer read that meets it."""
    left = list(steps)

    def before(*request):
        if request == ("http GET", POINTER) and left and left[0][0]():
            left.pop(0)[1]()

    def shell(script):
        return shlex.join(["sh", "-ec", f"cd {shlex.quote(str(series.folder))}\n{script}"])

    series.bucket.store.before = before
    trainer += '\ncp "$GRADSHARDING_MODEL" "$GRADSHARDING_UPDATE"'
    return main(
        ["join", "--urls", str(series.file), "--dir", str(series.folder / "a"), "--poll", "0.02",
         "--num-examples", "7", "--exec", shell(trainer),
         "--evaluate", shell(evaluator) if evaluator else str(series.folder / "missing")]
    )  # fmt: skip


@posix_only
def test_join_lets_a_slow_trainer_finish_and_evaluates_before_training_and_at_the_end(
    series, capsys
):
    def close():
        series.close()
        series.publish(SeriesState.AGGREGATING)

    def release():
        series.publish()
        (series.folder / "go").touch()

    series.publish(deadline=5000.0)
    trainer = 'echo "$GRADSHARDING_DEADLINE" >> log; until [ -e go ]; do sleep 0.02; done'
    scores = json.dumps({"accuracy": 0.5, "num_examples": 40})
    evaluator = f"echo evaluator >> log; echo '{scores}' > \"$GRADSHARDING_METRICS\""
    log = series.folder / "log"
    steps = [
        (lambda: log.exists() and len(log.read_text().split()) == 2, close),
        (lambda: True, lambda: None),
        (lambda: True, release),
        (lambda: series.bucket.stat(update_key(1)), series.finish),
    ]
    assert join(series, trainer, evaluator, *steps) == 0
    first, deadline, last = log.read_text().split()
    assert first == last == "evaluator"
    assert 4000 < int(deadline) < 5000
    assert [series.evaluation(number).num_examples for number in (0, 2)] == [40, 40]
    assert series.evaluation(2).metrics == {"accuracy": 0.5}
    assert b"accuracy" not in series.bucket.get(update_key(1))
    err = capsys.readouterr().err
    assert "waiting for a round of series s" in err
    assert "used in 1 of 2 rounds" in err


@posix_only
@pytest.mark.parametrize(
    "evaluator",
    [
        None,
        "exit 3",
        "true",
        'echo "{" > "$GRADSHARDING_METRICS"',
        """echo '{"loss": 1, "num_examples": "many"}' > "$GRADSHARDING_METRICS" """,
    ],
)
def test_failing_evaluator_only_warns(series, capsys, evaluator):
    step = (lambda: series.bucket.stat(update_key(1)), series.finish)
    assert join(series, "", evaluator, step) == 0
    assert series.evaluation(0) is series.evaluation(1) is None
    printed = capsys.readouterr().err
    assert printed.count("same weights") == 1  # the trainer only copies the model
    assert printed.count("warning") == 3


@posix_only
def test_hung_evaluator_is_stopped_once_its_result_cannot_count(series, capsys):
    def finish():
        series.close()
        series.publish(SeriesState.FINISHED, evaluation_seconds=1)

    series.publish(evaluation_seconds=1)
    step = (lambda: series.bucket.stat(update_key(1)), finish)
    assert join(series, "", "sleep 600", step) == 0
    assert capsys.readouterr().err.count("stopped the evaluation") == 2


@posix_only
def test_hung_evaluator_leaves_half_of_the_round_for_training(series, capsys):
    # The site's own deadline is at least 2 s earlier, so the evaluation gets under a second.
    series.publish(evaluation_seconds=30, deadline=time.time() + 4)
    evaluator = "if [ $GRADSHARDING_ROUND = 1 ] && mkdir first; then sleep 600; fi"
    step = (lambda: series.bucket.stat(update_key(1)), series.finish)
    assert join(series, "", evaluator, step) == 0
    assert capsys.readouterr().err.count("half of the round") == 1


@posix_only
def test_restarted_join_trains_again_after_a_rejection(series, capsys):
    chunks = []

    def printed():
        chunks.append(capsys.readouterr().err)
        return "".join(chunks)

    def stored():
        return series.bucket.stat(update_key(1))

    def fail():
        series.publish(SeriesState.FAILED)

    assert join(series, "", "true", (stored, fail)) == 3
    series.receipts = (Receipt(1, stored().etag, "a tensor is missing"),)
    series.publish()
    assert join(series, "exit 1", "true", (lambda: "reusing" in printed(), fail)) == 3
    assert "the trainer exited with status 1" in printed()


def test_number_of_examples_among_the_scores_weights_them(series):
    client = series.client()
    series.download(client)
    assert client.submit_evaluation({"loss": 1, "num-examples": 20})
    assert series.evaluation(0).metrics == {"loss": 1}
    assert series.evaluation(0).num_examples == 20
