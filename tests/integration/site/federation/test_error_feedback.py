"""A client adds each quantization residual to at most one update that a round uses.

An upload of the unchanged model holds nothing but the residual, which is how the tests read it.
"""

import os
import shutil
from contextlib import nullcontext, suppress
from itertools import count

import numpy as np
import pytest
from support.stepped_series import model_key, noise, update_key

from gradsharding.api.pointer import SeriesState
from gradsharding.client import TooLate
from gradsharding.errors import StoreRefused


def is_close(sent, residual):
    """Quantizing the residual to int4 changes it by less than a fifth."""
    return np.linalg.norm(sent - residual) < 0.2 * np.linalg.norm(residual)


def started(compressed, others=1, **options):
    """Return a series in round 2, its client, and the residual that round 1 left."""
    series = compressed(**options)
    client = series.client()
    first = series.train(client, noise(1, 0.0002))
    assert update_key(1) in [row["key"] for row in series.close(others)["participants"]]
    return series, client, first.error


def test_used_updates_add_up_to_the_deltas(compressed):
    series, owed = compressed(), 0
    for number in range(4):
        owed += series.train(series.client(), noise(number)).error
        series.close()
    assert is_close(series.train(series.client(), 0).sent, owed)


def test_residual_outlasts_rounds_without_an_update(compressed):
    series, client, residual = started(compressed)
    series.close()
    series.close()
    assert is_close(series.train(client, 0).sent, residual)


@pytest.mark.parametrize("remaining", [None, 1])
def test_going_back_drops_the_residual_once(compressed, remaining):
    series, client, _ = started(compressed)
    series.download(client)
    series.go_back(remaining)
    assert not series.train(series.client(), 0).sent.any()
    series.close()
    residual = series.train(series.client(), noise(3, 0.0002)).error
    series.close()
    assert is_close(series.train(series.client(), 0).sent, residual)


def test_late_update_keeps_the_earlier_residual(compressed):
    series, client, residual = started(compressed)
    series.aggregate()
    series.train(client, noise(2))
    series.advance()
    assert is_close(series.train(client, 0).sent, residual)


def test_upload_to_a_closed_round_keeps_the_residual(compressed):
    series, client, residual = started(compressed)
    series.download(client)
    series.close()
    with pytest.raises(TooLate):
        client.upload(series.model, num_examples=1)
    assert is_close(series.train(client, 0).sent, residual)


def test_rejected_update_keeps_the_earlier_residual(compressed):
    series, client, residual = started(compressed)
    series.train(client, noise(2))
    series.bucket.put(update_key(2), series.bucket.get(update_key(2))[:-1])
    assert [row["key"] for row in series.close()["rejected"]] == [update_key(2)]
    assert is_close(series.train(client, 0).sent, residual)


def test_unchosen_update_keeps_the_earlier_residual(compressed):
    krum = {"method": "Krum", "byzantine": 1, "updates": {"minCount": 5, "maxCount": 5}}
    series, client, residual = started(compressed, others=4, **krum)
    series.train(client, noise(2))
    assert update_key(2) in [row["key"] for row in series.close(others=4)["unchosen"]]
    assert is_close(series.train(client, 0).sent, residual)


def test_clipped_update_leaves_only_its_quantization_error(compressed):
    series, client, residual = started(compressed, clipping={"maxNorm": 0.2})
    residual += series.train(client, noise(2)).error
    assert series.close()["participants"][0]["factor"] < 0.2
    assert is_close(series.train(client, 0).sent, residual)


def test_retried_round_counts_only_the_replacement(compressed):
    series, client, residual = started(compressed)
    series.train(client, noise(2))
    series.publish(SeriesState.FAILED)
    assert client.wait().has_ended
    series.publish(unusable=(series.bucket.stat(update_key(2)).etag,))
    assert is_close(series.train(client, 0).sent, residual)
    residual -= series.decoded()
    series.close()
    assert is_close(series.train(client, 0).sent, residual)


def test_skipped_round_keeps_the_earlier_residual(compressed):
    series, client, residual = started(compressed)
    series.train(client, noise(2))
    series.round += 1
    series.publish()
    assert is_close(series.train(client, 0).sent, residual)


@pytest.mark.parametrize("can_read_updates", [True, False])
def test_second_upload_does_not_displace_the_stored_one(compressed, can_read_updates):
    series, _, residual = started(compressed)

    def client():
        return series.client(lambda key: can_read_updates or "/updates/" not in key)

    first, second = client(), client()
    series.download(second)
    residual += series.train(first, noise(2)).error
    with (
        pytest.raises(StoreRefused, match="different content")
        if can_read_updates
        else nullcontext()
    ):
        second.upload(series.model, num_examples=1)
    series.close()
    assert is_close(series.train(client(), 0).sent, residual)


def test_repeated_upload_sends_the_same_bytes(compressed):
    series, client, residual = started(compressed)
    series.download(client)
    first, second = (client.upload(series.model, num_examples=1) for _ in range(2))
    assert (second.etag, second.bytes_sent) == (first.etag, 0)
    assert is_close(series.decoded(), residual)


@pytest.mark.parametrize("damage", ["denied", "invalid"])
def test_unreadable_manifest_drops_both_residuals(compressed, damage):
    series, client, _ = started(compressed)
    series.train(client, noise(2))
    series.close()
    manifest = f"{model_key(2)}.manifest.json"
    if damage == "invalid":
        series.bucket.put(manifest, b"{")
    client = series.client(lambda key: damage == "invalid" or key != manifest)
    assert not series.train(client, 0).sent.any()


def test_restored_state_folder_does_not_repeat_a_residual(compressed, tmp_path):
    series, client, _ = started(compressed)
    series.download(client)
    shutil.copytree(series.state, tmp_path / "backup")
    series.train(client, noise(2))
    series.close()
    shutil.copytree(tmp_path / "backup", series.state, dirs_exist_ok=True)
    assert not series.train(client, 0).sent.any()


def test_other_series_under_the_same_keys_gets_no_residual(compressed):
    series, client, _ = started(compressed)
    series.train(client, noise(2))
    series = compressed(seed=1)
    series.close()
    assert not series.train(series.client(), 0).sent.any()


@pytest.mark.parametrize("name", ["residual.safetensors", "residual.record"])
def test_damaged_residual_is_dropped(compressed, name):
    series, client, _ = started(compressed)
    series.download(client)
    file = series.state_files()[name]
    file.write_bytes(file.read_bytes()[:-3] + b"\1\2\3")
    assert not series.train(client, 0).sent.any()


class Crash(BaseException):
    pass


def crashing(operation, calls, step):
    def call(*arguments, **options):
        if next(calls) >= step:
            raise Crash
        return operation(*arguments, **options)

    return call


def test_crash_at_every_step_never_repeats_a_residual(compressed, monkeypatch, tmp_path):
    """The client stops before each change of its files in turn, and makes no further change."""
    series, client, residual = started(compressed)
    shutil.copytree(series.state, tmp_path / "before")
    residual += series.train(client, noise(2)).error
    expected, outcomes = series.bucket.get(update_key(2)), set()
    series.aggregate()
    for step in count():
        shutil.rmtree(series.state)
        shutil.copytree(tmp_path / "before", series.state)
        series.bucket.delete([update_key(2), update_key(3)])
        series.round, series.before, calls = 2, 1, count()
        series.publish()
        with monkeypatch.context() as patched, suppress(Crash):
            for name in ("replace", "unlink"):
                patched.setattr(os, name, crashing(getattr(os, name), calls, step))
            series.train(series.client(), noise(2))
        client, is_stored = series.client(), series.bucket.stat(update_key(2)) is not None
        if not is_stored:
            series.train(client, noise(2))
        assert series.bucket.get(update_key(2)) == expected, step
        series.advance()
        sent = series.train(client, 0).sent
        assert is_close(sent, residual) or (is_stored and not sent.any()), step
        assert len(series.state_files()) == 5 + sent.any(), step
        outcomes.add((is_stored, bool(sent.any())))
        if next(calls) <= step:
            break
    assert outcomes == {(False, True), (True, False), (True, True)}
