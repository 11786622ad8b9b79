"""A site with an invitation: renewal, removal, expiration and restarts."""

import asyncio
import gc
import json
import shlex
import sys
import threading
import time
from dataclasses import replace
from math import inf

import numpy as np
import pytest
import safetensors.numpy
from support.invited_series import LIFETIME, InvitedSeries
from support.memory_store import MemoryStore
from support.stepped_series import POINTER, initial_tensors, model_key, noise, update_key
from support.sweeps import soak

from gradsharding._shared.documents.invitation import AccessDocument, read_urls
from gradsharding._site.federation.access.renewal import InvitationRenewal
from gradsharding.api.pointer import SeriesState
from gradsharding.cli import main
from gradsharding.client import AsyncFederation, Federation, MemberRemoved, TooLate, UrlSet
from gradsharding.errors import ResourceError, StoreRefused

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs sh and file modes")


@pytest.fixture
def series(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as series:
        yield series


def wait_until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def on_read(series, key, *steps):
    """Run each (condition, action) in turn, at the first read of ``key`` that meets it."""
    left = list(steps)

    def before(*request):
        if request == ("http GET", key) and left and left[0][0]():
            left.pop(0)[1]()

    series.bucket.store.before = before


def join(series, script, *options):
    safetensors.numpy.save_file(initial_tensors(1), series.folder / "new", {"num_examples": "1"})
    script = f'cd {shlex.quote(str(series.folder))}\n{script}\ncp new "$GRADSHARDING_UPDATE"'
    return main(
        ["join", "--urls", str(series.file), "--dir", str(series.folder / "a"), "--poll", "0.02",
         "--exec", shlex.join(["sh", "-ec", script]), *options]
    )  # fmt: skip


def has_update(series, number):
    return lambda: series.bucket.stat(update_key(number)) is not None


@pytest.mark.parametrize("skew", [soak(0), -(10**6), 10**6])
def test_site_outlives_its_urls_and_restarts(series, skew):
    series.skew = skew
    series.invite()
    for number in range(1, 5):
        client = series.client()
        series.train(client, noise(number))
        series.pass_time(0.6)
        assert update_key(number) in [one["key"] for one in series.close()["participants"]]
        done = series.download(client)
        assert done.bytes_received < done.bytes / 7
        assert client.participation.used == 1
    assert series.messages == []


@posix_only
def test_invitation_is_renewed_without_calls_and_kept_private(series):
    link = series.folder / "link.json"
    link.symlink_to(series.file)
    with Federation(urls=link) as client:
        for _ in range(2):
            series.pass_time(0.6)
            fresh = series.renew()
            wait_until(lambda: series.stored_url() == fresh.url)  # noqa: B023
        assert (link.is_symlink(), series.file.stat().st_mode & 0o777) == (True, 0o600)
        assert client.poll().round == 1


def test_thread_ends_with_its_federation(series):
    before = set(threading.enumerate())
    client = series.client()
    (thread,) = (one for one in set(threading.enumerate()) - before if one.name == "invitation")
    del client
    gc.collect()
    wait_until(lambda: not thread.is_alive())


@posix_only
@pytest.mark.parametrize("lost", ["cache", "state"])
def test_read_only_invitation_is_renewed_in_copies(series, lost):
    series.file.chmod(0o400)
    original = series.file.read_bytes()
    series.pass_time(0.6)
    series.renew()
    series.client().poll()
    gc.collect()
    (copy,) = (series.folder / lost).rglob("invitation-*")
    assert copy.stat().st_mode & 0o777 == 0o600
    copy.unlink()
    series.pass_time(0.6)
    assert series.client().poll().round == 1
    assert series.file.read_bytes() == original


def test_invitation_that_cannot_be_stored_causes_one_warning(series, monkeypatch):
    monkeypatch.setenv("LOCALAPPDATA", str(series.folder / "cache"))  # the cache on Windows
    (series.folder / "cache").touch()
    with Federation(urls=series.invitation()) as client:
        for number in (1, 2):
            series.pass_time(0.6)
            series.publish()
            client.wait(tell=series.messages.append)
            assert ["cannot be stored" in one for one in series.messages] == [True], number


@pytest.mark.parametrize("flaw", ["rejected", "shorter"])
def test_worse_url_does_not_replace_the_stored_one(series, flaw):
    original, fresh = series.stored_url(), series.invitation()
    series.renew(**{"url": f"{fresh.url}0"} if flaw == "rejected" else {"expires": 5})
    assert series.client().poll().round == 1
    assert series.stored_url() == original


def test_durable_url_outlasts_the_sessions_of_temporary_credentials(series, monkeypatch):
    durable, store = series.stored_url(), series.bucket.store
    claims, session = store.claims, [1]

    def claims_of_session(url):
        url, _, token = url.partition("&X-Amz-Security-Token=")
        return claims(url) if token in ("", str(session[0])) else None

    def renew():
        series.pass_time(0.1)
        url = f"{series.invitation().url}&X-Amz-Security-Token={session[0]}"
        return series.renew(url=url).url

    monkeypatch.setattr(store, "claims", claims_of_session)
    series.is_certain = False
    for _ in range(2):
        temporary = renew()
        series.client().poll()
        assert (series.stored_url(), read_urls(series.file).fallback.url) == (temporary, durable)
    gc.collect()
    session[0] = 2
    temporary = renew()
    assert series.client().poll().round == 1
    assert (series.stored_url(), read_urls(series.file).fallback.url) == (temporary, durable)
    series.is_certain = True
    series.pass_time(0.1)
    fresh = series.renew()
    series.client().poll()
    assert read_urls(series.file) == fresh


def test_unchanged_document_is_not_downloaded_again(series):
    client, store = series.client(), series.bucket.store
    client.poll()
    series.reads()
    before = store.sent_bytes
    wait_until(lambda: series.requests.count(series.document_key) >= 2)
    assert store.sent_bytes == before
    series.revoke()
    with pytest.raises(MemberRemoved):
        wait_until(lambda: not client.poll())


def test_invitation_with_escaped_ampersands_names_the_cause(series):
    series.file.write_text(series.file.read_text().replace("&", "&amp;"))
    with pytest.raises(ResourceError, match=r"url: & became &amp;"):
        series.client()


def test_overdue_renewal_causes_a_warning(series):
    fresh = replace(series.invitation(), expires=int(time.time()) + 600)
    series.file.write_text(json.dumps(fresh.to_document()))
    series.bucket.put(series.document_key, AccessDocument(fresh, 0, 10**6, None).to_json())
    with pytest.raises(TimeoutError, match="not started"):
        series.client().wait(timeout_seconds=0, tell=series.messages.append)
    assert ["not been renewed" in one for one in series.messages] == [True]


def test_invitation_that_is_about_to_expire_is_renewed_with_a_rounds_urls(series):
    """After a machine has slept, the scheduled read may not be due yet."""
    old = replace(series.invitation(), expires=int(time.time()) + LIFETIME // 10)
    series.file.write_text(json.dumps(old.to_document()))
    renewal = InvitationRenewal(old, series.file, None, None, ())
    renewal.close()
    series.pass_time(0.1)
    fresh = series.invitation()
    document = AccessDocument(fresh, fresh.expires - LIFETIME // 2, LIFETIME, None)
    series.bucket.put(series.document_key, document.to_json())
    renewal.refresh_urls(inf)
    renewal.report(series.messages.append)
    assert series.messages == []
    assert series.stored_url() == fresh.url


def test_download_continues_with_renewed_urls(series):
    series.decompress()
    client, passed = series.client(), []

    def expire_once(*_):
        if not passed:
            passed.append(series.pass_time(0.6))
            fresh = series.renew()
            wait_until(lambda: series.stored_url() == fresh.url)
            series.pass_time(0.6)

    series.download(client, progress=expire_once, piece_bytes=1 << 15, parallel=1)
    assert passed


def test_document_ahead_of_the_pointer_is_waited_out(series):
    client = series.client()
    series.download(client)
    series.aggregate()
    series.before, series.round = 1, 2
    series.renew()
    late = series.client()
    with pytest.raises(TimeoutError, match="does not cover round 1"):
        late.wait(timeout_seconds=0)
    wait_until(lambda: client.poll() and client.access.urls.updates[0].round == 2)
    with pytest.raises(TooLate):
        client.upload(initial_tensors(), num_examples=1)
    series.publish()
    assert late.wait(timeout_seconds=0).round == 2


def test_download_of_a_withdrawn_model_follows_the_pointer(series):
    client = series.client()
    client.wait()
    series.aggregate()
    series.before, series.round = 1, 2
    series.renew()
    wait_until(lambda: client.access.urls.updates[0].round == 2)
    reads = iter([False, True])
    on_read(series, POINTER, (lambda: next(reads), series.publish))
    assert client.download(series.model).path.read_bytes() == series.bucket.get(model_key(1))


def test_restarted_site_keeps_its_update_and_applies_no_residual_twice(series):
    series.train(series.client(), noise(1))
    delivered, restarted = series.bucket.get(update_key(1)), series.client()
    series.download(restarted)
    assert restarted.upload(initial_tensors(2), num_examples=1).bytes_sent == 0
    assert series.bucket.get(update_key(1)) == delivered
    (state,) = series.state.glob("series-*/")
    left = (state / "pending.safetensors").read_bytes()
    series.close()
    series.download(restarted)
    assert (state / "residual.safetensors").read_bytes() == left


def test_restarted_site_replaces_an_update_that_turns_out_unusable(series):
    series.decompress()
    first = series.client().upload(initial_tensors(1), num_examples=1)
    restarted = series.client()
    restarted.upload(initial_tensors(2), num_examples=1)
    series.publish(unusable=(first.etag,), compression=None)
    restarted.wait(timeout_seconds=0)
    assert restarted.upload(initial_tensors(2), num_examples=1).etag not in (first.etag, "there")


@pytest.mark.parametrize("cause", ["removed", "replaced"])
def test_revoked_invitation_raises_and_exits_with_5(series, cause, capsys):
    series.revoke(cause)
    with pytest.raises(MemberRemoved, match=f"'a'.* was {cause}") as raised:
        asyncio.run(AsyncFederation(urls=series.file).wait())
    assert raised.value.cause == cause
    assert main(["download", "--urls", str(series.file), "--json"]) == 5
    assert json.loads(capsys.readouterr().out)["reason"] == "MemberRemoved"


@posix_only
def test_removal_stops_the_trainer(series, capsys):
    on_read(series, POINTER, ((series.folder / "started").exists, series.revoke))
    assert join(series, "trap 'touch stopped; exit' TERM; touch started; sleep 60 & wait") == 5
    assert (series.folder / "stopped").exists()
    assert "removed" in capsys.readouterr().err


def test_expired_invitation_names_the_file_and_no_url(series):
    series.pass_time(2)
    with pytest.raises(StoreRefused) as raised:
        series.client().wait()
    assert raised.value.code == "UrlsExpired"
    assert str(series.file) in str(raised.value)
    assert "signature" not in str(raised.value)


@posix_only
def test_join_keeps_its_update_until_a_new_invitation_arrives(series, capsys):
    def expire():
        series.pass_time(2)
        (series.folder / "expired").touch()

    def deliver():
        wait_until(lambda: "no restart is needed" in capsys.readouterr().err)
        series.token = "second"
        series.invite()

    started = (series.folder / "runs").exists
    on_read(series, POINTER, (started, expire), (has_update(series, 1), series.finish))
    (coordinator := threading.Thread(target=deliver)).start()
    assert join(series, "printf x >> runs; until [ -e expired ]; do sleep 0.01; done") == 0
    coordinator.join()
    assert (series.folder / "runs").read_text() == "x"


@posix_only
def test_join_waits_for_more_rounds(series, capsys):
    reads = iter([False] * 5 + [True])
    on_read(
        series,
        POINTER,
        (has_update(series, 1), series.finish),
        (lambda: next(reads), series.advance),
        (has_update(series, 2), series.revoke),
    )
    assert join(series, "", "--wait-for-rounds") == 5
    assert capsys.readouterr().err.count("waiting for more rounds") == 1
    assert has_update(series, 2)()


def test_program_waits_for_more_rounds(series, tmp_path):
    federation = series.client()
    federation.wait()
    federation.download(tmp_path / "model.safetensors")
    federation.upload(initial_tensors(1), num_examples=1)
    series.finish()
    assert federation.wait().has_ended
    with pytest.raises(TimeoutError, match="finished after round 1"):
        federation.wait(timeout_seconds=0, more_rounds=True)
    reads = iter([False] * 2 + [True])
    on_read(series, POINTER, (lambda: next(reads), series.advance))
    waiting = AsyncFederation(urls=series.file, state_dir=series.state)
    assert asyncio.run(waiting.wait(poll_seconds=0.01, more_rounds=True)).collects(2)


def test_download_and_upload_commands_accept_an_invitation(series):
    series.decompress()
    urls, folder = ["--urls", str(series.file)], series.folder / "out"
    assert main(["download", *urls, f"{folder}/"]) == 0
    assert sorted(one.name for one in folder.iterdir()) == ["config.json", "model.safetensors"]
    safetensors.numpy.save_file({"w": np.ones(1)}, series.model, {"num_examples": "1"})
    assert main(["upload", str(series.model), *urls, "--round", "2"]) == 4
    assert main(["upload", str(series.model), *urls]) == 0
    assert series.bucket.get(update_key(1)) == series.model.read_bytes()
    series.publish()
    assert main(["upload", str(series.model), *urls]) == 2  # weights, in a compressed series
    series.publish(SeriesState.AGGREGATING)
    assert main(["upload", str(series.model), *urls]) == 4


@pytest.mark.parametrize(
    "changes", [{"member": "b"}, {"series": "other"}, {"url": "http://127.0.0.1/other.json"}]
)
def test_document_of_another_invitation_is_rejected(series, changes):
    original = series.stored_url()
    series.renew(**changes)
    with pytest.raises(ResourceError, match="another member or series"):
        series.client().poll()
    assert series.stored_url() == original


@pytest.mark.parametrize("changes", [{"member": "b"}, {"series": "other"}, {"url": 5}])
def test_unusable_new_file_is_ignored_with_a_warning(series, changes):
    client = series.client()
    series.file.write_text(json.dumps(series.invitation().to_document() | changes))
    assert client.wait(tell=series.messages.append).round == 1
    assert ["previous invitation" in one for one in series.messages] == [True]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_invitation_is_recognized_even_if_cut_off(series, encoding):
    invitation = replace(series.invitation(), member="client")
    text = json.dumps(invitation.to_document())
    series.file.write_text(text.replace('"kind": "Invitation",', ""), encoding)
    assert read_urls(series.file) == invitation
    series.file.write_text(text, encoding)
    assert read_urls(series.file) == invitation
    with pytest.raises(ResourceError, match="is an invitation"):
        UrlSet.read(series.file)
    series.file.write_text(text[:-1], encoding)
    with pytest.raises(ResourceError, match=r"valid invitation .*cut off"):
        read_urls(series.file)
