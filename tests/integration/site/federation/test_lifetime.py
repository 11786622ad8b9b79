"""A site's threads and files end with ``close``, and its steps are logged without secrets."""

import asyncio
import dataclasses
import logging
import threading

import pytest
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore
from support.secure_sites import Board, eventually
from support.stepped_series import initial_tensors, noise

from gradsharding._shared.secure.phases import Phase
from gradsharding.cli import main
from gradsharding.client import Assignment, AsyncFederation


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore() as store:
        yield store.bucket("federation")


@pytest.fixture
def series(bucket, tmp_path):
    return InvitedSeries(bucket, tmp_path)


def site_threads(before):
    names = (thread.name for thread in set(threading.enumerate()) - before)
    return sorted(name for name in names if name in ("invitation", "secure-round"))


def test_close_stops_the_threads_of_a_secure_site(bucket, tmp_path):
    board = Board(bucket, tmp_path)
    before = set(threading.enumerate())
    with board.site("a") as site:
        board.wait("a")
        assert site_threads(before) == ["invitation", "secure-round"]
    assert site_threads(before) == []
    site.close()
    board.close()


def test_closed_federation_makes_no_request(series):
    with series.client() as client:
        client.wait()
    series.reads()
    calls = [
        client.wait,
        client.poll,
        lambda: client.download(series.model),
        lambda: client.upload(initial_tensors(), num_examples=1),
        lambda: client.submit_evaluation({"loss": 1.0}),
    ]
    for call in calls:
        with pytest.raises(ValueError, match="closed"):
            call()
    assert series.reads() == []


def test_async_federation_closes(series):
    async def take_part():
        async with AsyncFederation(urls=series.file) as client:
            await client.wait()
            assert site_threads(before) == ["invitation"]
        return client

    before = set(threading.enumerate())
    assert asyncio.run(take_part()).assignment.round == 1
    assert site_threads(before) == []


@pytest.mark.parametrize("is_finished", [False, True])
def test_close_removes_the_state_only_of_a_finished_series(series, is_finished):
    with series.client() as client:
        series.train(client, noise(1))
        if is_finished:
            series.finish()
            client.wait()
        assert "model.safetensors" in series.state_files()
    assert ("model.safetensors" in series.state_files()) != is_finished


def test_assignment_describes_the_round_and_then_its_files(series, tmp_path):
    series.publish(deadline=None)
    with series.client() as client:
        assert client.assignment is None
        client.wait()
        assert client.assignment == Assignment(1, 12, "Weights")
        client.download(series.model, config_folder=tmp_path / "config")
        client.wait()
        assignment = client.assignment
        assert (assignment.model, assignment.config_folder) == (series.model, tmp_path / "config")
        with pytest.raises(dataclasses.FrozenInstanceError):
            assignment.round = 2
        series.close()
        client.wait()
        assert (client.assignment.round, client.assignment.model) == (2, None)


def test_steps_of_a_secure_site_are_logged_without_secrets(bucket, tmp_path, caplog):
    caplog.set_level(logging.INFO, "gradsharding.client")
    board = Board(bucket, tmp_path)
    board.join()
    board.run()
    for upload in board.uploads.values():
        upload.result()
    with pytest.raises(TimeoutError):
        board.wait("a")
    board.close()
    for expected in ("access document", "downloaded", "uploaded", "waiting: a has finished"):
        assert expected in caplog.text
    assert f"the {Phase.SHARES} phase has closed" in caplog.text
    assert not any(secret in caplog.text for secret in ("signature", "claims", "token.json"))


def test_failed_background_renewal_is_logged(series, caplog):
    caplog.set_level(logging.INFO, "gradsharding.client")
    series.pass_time(2)
    with series.client():
        eventually(lambda: "cannot renew the invitation" in caplog.text)
    assert "signature" not in caplog.text


@pytest.mark.parametrize("options", [[], ["--verbose"]])
def test_join_shows_its_steps_only_if_verbose(series, options, capsys):
    series.finish()
    arguments = ["--urls", str(series.file), "--dir", str(series.folder / "a"), "--exec", "true"]
    assert main(["join", *arguments, *options]) == 0
    assert ("round 1: downloaded" in capsys.readouterr().err) == bool(options)
