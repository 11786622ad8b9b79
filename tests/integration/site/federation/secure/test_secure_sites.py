"""Sites take part in the rounds of an honest coordinator."""

import asyncio
import base64
import gc
import json
import logging
import sys
import threading
import uuid
from contextlib import closing, suppress
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.gateway_responses import TRAEFIK_NO_ROUTE
from support.limiting_gateway import Gateway
from support.memory_store import MemoryStore
from support.secure_kit import identity_of
from support.secure_sites import BASE, STEPS, Board, eventually, metadata_of, trained

from gradsharding._shared.secure import shamir
from gradsharding._shared.secure.phases import Phase
from gradsharding._site.federation.secure.identity_file import create_identity, read_identity
from gradsharding._site.federation.series_check import check_for_pointer
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.masking import ValueOutOfRange
from gradsharding.api.pointer import SeriesState
from gradsharding.client import AsyncFederation, Federation, RosterChanged, Store, TooLate, upload
from gradsharding.errors import ResourceError, StoreRefused, UpdateError
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.formats.metadata.masked import MASKED
from gradsharding.formats.metadata.metrics import METRICS


def assert_mean_of(board, names):
    weights = [board.roster.weight_of(name) for name in names]
    expected = np.average([STEPS[name] for name in names], weights=weights)
    np.testing.assert_allclose(board.mean(), expected, atol=1e-7, rtol=0)
    for name in names:
        assert board.uploads[name].result(30).key == f"{board.prefix}{name}.safetensors"


def round_threads():
    return {one for one in threading.enumerate() if one.name == "secure-round"}


def test_two_rounds_give_the_weighted_mean(board):
    for number in 1, 2:
        board.start(number)
        board.join()
        board.run()
        assert_mean_of(board, "abcd")
    board.announce(state=SeriesState.FINISHED)
    for name in STEPS:
        assert board.wait(name).has_ended
    assert not [*(board.folder / "state").rglob("*.safetensors")]


def test_round_with_bucket_credentials(embedded, tmp_path):
    bucket, store = embedded
    with closing(Board(bucket, tmp_path, store, f"{uuid.uuid4().hex}/")) as board:
        board.join()
        board.run()
        assert_mean_of(board, "abcd")


def test_masked_update_outlasts_a_size_limit_and_adapts_to_a_higher_one(tmp_path, monkeypatch):
    monkeypatch.setitem(BASE, "w", np.zeros(1_500_000, np.float32))
    with MemoryStore() as memory, Gateway(memory.bucket("clients")) as gateway:
        store = Store(gateway.endpoint, "clients", "access", "secret")
        with closing(Board(gateway.bucket, tmp_path, store)) as board:
            gateway.limit(lambda request: request.size > 1 << 20, 413)
            board.join("abc")
            board.run("abc", until=Phase.UPDATE)
            for name in "abc":
                assert board.uploads[name].exception(30).code == "HTTP413"

            gateway.limit(lambda request: request.size > 5 << 20, 413)
            for name in "abc":
                board.upload(name)
            board.run("abc")
            assert_mean_of(board, "abc")


def test_sites_agree_however_they_download_and_save(board):
    for name in STEPS:
        board.wait(name)
    folder = board.folder / "model"
    done = board.sites["a"].download(f"{folder}/")
    assert (done.path, done.files) == (folder / "model.safetensors", ("model.safetensors",))
    safetensors.numpy.save_file(trained("a"), done.path)  # the download is not the base
    board.upload("a", folder)
    board.sites["b"].download(board.folder / "b.safetensors", config_folder=board.folder / "b")
    assert (board.folder / "b/config.json").read_bytes() == b"{}"
    np.savez(board.folder / "b.npz", **trained("b"))
    board.upload("b", board.folder / "b.npz")
    board.fetch("c")
    board.upload("c", {"w": trained("c")["w"]})
    board.join("d")
    board.run()
    assert_mean_of(board, "abcd")


def test_own_config_file_is_neither_used_nor_overwritten(board):
    (board.folder / "config.json").write_text("mine")
    board.wait("a")
    with pytest.raises(StoreRefused, match=r"its own config\.json"):
        board.sites["a"].download(board.folder)
    assert (board.folder / "config.json").read_text() == "mine"


@pytest.mark.parametrize("phase", [Phase.KEYS, Phase.SHARES, Phase.UPDATE])
def test_site_that_was_left_out_is_too_late_and_reveals_nothing(board, phase):
    board.join()
    board.run(until=phase)
    board.messages()
    board.run("abc")
    assert_mean_of(board, "abc")
    with pytest.raises(TooLate, match=f"{phase} of round 1 closed without d"):
        board.uploads["d"].result(30)
    assert board.written("d")[-1] is phase


def test_round_that_started_without_the_site_is_skipped(board):
    board.join("abc")
    board.publish("abc")
    with pytest.raises(TimeoutError):
        board.wait("d")
    assert len(board.told) == 1
    assert board.written("d") == []


def test_restarted_site_is_a_dropout_until_the_next_round(board):
    board.join("abc")
    board.wait("d")
    board.run(until=Phase.UPDATE)
    keys = board.stored(Phase.KEYS, "d")
    board.site("d")
    for _ in range(2):
        with pytest.raises(TimeoutError):
            board.wait("d")
    assert len(board.told) == 1
    board.run("abc")
    assert_mean_of(board, "abc")
    assert board.stored(Phase.KEYS, "d") == keys
    board.start(2)
    assert board.wait("d").round == 2


def test_waiting_twice_returns_the_same_round_with_the_same_keys(board):
    first = board.wait("a")
    keys = board.messages("a")
    assert board.wait("a") == first
    assert board.messages("a") == keys


def test_changed_roster_stops_the_site_until_it_is_pinned(board):
    board.wait("a")
    board.roster = replace(board.roster, threshold=4)
    board.start(2)
    with pytest.raises(RosterChanged) as raised:
        board.wait("a")
    assert raised.value.fingerprint == board.roster.fingerprint
    assert raised.value.changes == ("the threshold changed from 3 to 4",)
    assert board.written("a") == []
    board.site("a")
    assert board.wait("a").round == 2


def test_diverged_site_drops_out_and_mismatched_update_can_be_corrected(board):
    board.join("ab")
    for name in "cd":
        board.fetch(name)
    with pytest.raises(UpdateError, match="shape mismatch"):
        board.sites["c"].upload({"w": np.zeros(2, np.float32)})
    board.upload("c")
    board.upload("d", {"w": BASE["w"] + 9})
    board.run(until=Phase.UPDATE)
    with pytest.raises(ValueOutOfRange, match=r"'w' exceeds 8 \(9 at element 0\)"):
        board.uploads["d"].result(30)
    with pytest.raises(TooLate):
        board.sites["d"].upload(trained("d"))
    board.run("abc")
    assert_mean_of(board, "abc")
    assert board.written("d") == [Phase.KEYS, Phase.SHARES]


def test_site_whose_tensors_change_before_they_are_masked_drops_out(board):
    tensors = trained("d")
    board.join("abc")
    board.fetch("d")
    board.upload("d", tensors, check=lambda _header: tensors["w"].fill(0))
    board.run(until=Phase.UPDATE)
    with pytest.raises(UpdateError, match="snapshot=True"):
        board.uploads["d"].result(30)
    board.run("abc")
    assert_mean_of(board, "abc")
    assert board.written("d") == [Phase.KEYS, Phase.SHARES]
    assert not [*(board.folder / "state").rglob("masked.safetensors")]


def test_repeated_upload_resends_the_same_bytes(board):
    class Interrupted(StoreRefused):
        pass

    def interrupt(done, _total):
        if done:
            raise Interrupted("no response")

    board.join("abc")
    board.join("d", progress=interrupt)
    board.run(until=Phase.UPDATE)
    with pytest.raises(Interrupted):
        board.uploads["d"].result(30)
    first = board.stored(Phase.UPDATE, "d")
    board.bucket.delete([f"{board.prefix}d.safetensors"])
    board.upload("d", trained("a"))
    board.run()
    assert board.stored(Phase.UPDATE, "d") == first
    assert_mean_of(board, "abcd")


def test_lost_responses_are_retried_with_the_same_messages(board):
    first = {}

    def lose(operation, key):
        if operation == "http PUT" and key.endswith(("/a.json", "/a.safetensors")):
            is_new = key not in first
            first.setdefault(key, board.bucket.get(key))
            if is_new:
                raise ConnectionError

    board.bucket.store.after = lose
    board.join()
    board.run()
    assert_mean_of(board, "abcd")
    assert list(first.values()) == [board.stored(phase, "a") for phase in Phase]


def test_keys_are_exchanged_through_an_outage_while_the_site_trains(board):
    failures = iter(range(3))

    def fail(operation, key):
        if operation.startswith("http") and ".secure/" in key and next(failures, None) is not None:
            raise ConnectionError

    for name in STEPS:
        board.wait(name)
    board.messages()
    board.bucket.store.before = fail
    board.run(until=Phase.UPDATE)
    assert next(failures, None) is None
    assert board.transcript.took_part(Phase.SHARES) == tuple(STEPS)


def test_gateway_without_a_route_does_not_end_the_round(board):
    replies = iter([TRAEFIK_NO_ROUTE] * 12)
    for name in STEPS:
        board.wait(name)
    board.messages()
    board.bucket.store.intercept = lambda _method: next(replies, None)
    board.run(until=Phase.UPDATE)
    assert next(replies, None) is None
    assert board.transcript.took_part(Phase.SHARES) == tuple(STEPS)


def test_key_exchange_resumes_with_a_new_invitation_while_the_site_trains(board, caplog):
    caplog.set_level("INFO", "gradsharding.client")
    file = board.folder / "a.json"
    file.write_text(json.dumps(board.invitation("a").to_document()))
    key = board.folder / "a.key"
    with Federation(urls=file, identity=key, roster=board.roster.fingerprint) as site:
        site.wait(timeout_seconds=0, poll_seconds=0.02)
        for name in "bc":
            board.wait(name)
        board.messages("abc")
        for name in "bc":
            board.sites[name].close()

        store = board.bucket.store
        store.replace_keys(store.credentials)
        eventually(lambda: "cannot exchange keys yet" in caplog.text)
        board.announce()
        file.write_text(json.dumps(board.invitation("a").to_document()))
        board.publish("abc")
        assert eventually(lambda: board.stored(Phase.SHARES, "a"))


def test_a_tie_leaves_the_site_but_no_note_that_names_a_tensor(board):
    file = board.folder / "update.safetensors"
    safetensors.numpy.save_file(trained("a"), file, {"lm_head.weight": "w", "worst_on_ward_7": "w"})
    board.fetch("a")
    board.upload("a", file)
    board.join("bc")
    board.run("abc", until=Phase.CONFIRM)
    metadata = metadata_of(board.stored(Phase.UPDATE, "a"))
    assert metadata == {"lm_head.weight": "w", MASKED: metadata[MASKED]}


def test_a_tie_that_the_model_states_stays_at_the_site(board):
    tie = {"lm_head.weight": "w"}
    board.model = board.put_model("0", BASE, metadata=tie)
    board.start(1)
    file = board.folder / "update.safetensors"
    safetensors.numpy.save_file(trained("a"), file, tie)
    board.fetch("a")
    board.upload("a", file)
    board.join("bc")
    board.run("abc", until=Phase.CONFIRM)
    assert list(metadata_of(board.stored(Phase.UPDATE, "a"))) == [MASKED]


@pytest.mark.parametrize("shares", [False, True])
def test_metrics_leave_the_site_only_after_opting_in(board, shares):
    file = board.folder / "update.safetensors"
    private = {METRICS: '{"loss":2}', "num_examples": "812", "hospital": "north"}
    safetensors.numpy.save_file({**trained("a"), "other": np.ones(1)}, file, private)
    for name in "ab":
        board.site(name, share_metrics=shares)
        board.fetch(name)
    board.upload("a", file)
    board.upload("b", metrics={"loss": 3}, num_examples=5)
    board.join("c")
    board.run("abc", until=Phase.CONFIRM)
    for name, loss in ("a", 2.0), ("b", 3.0):
        stored = board.stored(Phase.UPDATE, name)
        metadata = metadata_of(stored)
        assert metadata.keys() - {MASKED} == ({METRICS} if shares else set())
        assert not shares or json.loads(metadata[METRICS]) == {"loss": loss}
        assert safetensors.numpy.load(stored).keys() == {"w"}
    assert board.sites["a"].submit_evaluation({"accuracy": 0.5}, 10) is shares
    assert len([*board.bucket.list("scores/")]) == shares


def test_no_secret_reaches_a_log_a_file_or_the_bucket(board, caplog):
    caplog.set_level(logging.DEBUG)
    board.join("abc")
    board.wait("d")
    board.run(until=Phase.UPDATE)
    board.run("abc")
    assert_mean_of(board, "abc")
    transcript = board.transcript
    weights = shamir.lagrange_weights([1, 2, 3])
    secrets = [bytes.fromhex(stream.key) for stream in transcript.streams()]
    for index in range(4):  # three seeds and a mask key
        shares = (transcript.piece(Phase.REVEAL, n, index, shamir.SHARE_BYTES) for n in "abc")
        secrets.append(shamir.combine(shares, weights))
    secrets += [base64.b64decode(identity_of(n).to_pem().split(b"\n")[1])[-32:] for n in STEPS]
    files = [one for one in board.folder.rglob("*") if one.is_file() and one.suffix != ".key"]
    seen = [caplog.text.encode(), repr(board.told).encode(), *(one.read_bytes() for one in files)]
    seen += [board.bucket.get(one.key) for one in board.bucket.list("")]
    for secret in secrets:
        forms = secret, secret.hex().encode(), base64.b64encode(secret)[:40], repr(secret).encode()
        assert not any(form in text for form in forms for text in seen)
    [record] = (board.folder / "a.key.state").iterdir()
    fields = json.loads(record.read_text())
    assert len(fields.pop("inputs")) == 1  # a digest of the model and the assignment
    assert fields == {
        "entrant": None,
        "round": 1,
        "roster": board.roster.to_document(),
        "confirmed": True,
    }


def test_client_without_identity_can_only_download(board):
    site = board.site("a", identity=None, roster=None)
    assert site.download(board.folder / "model.safetensors").etag == board.model.etag
    key = f"{board.prefix}a.safetensors"
    with pytest.raises(UpdateError, match="unmasked"):
        upload(trained("a"), site.access, key, num_examples=1)
    for call in site.wait, lambda: site.upload(trained("a"), num_examples=1):
        with pytest.raises(ResourceError, match="--identity"):
            call()
    assert board.written("a") == []


def test_upload_check_rejects_even_a_marked_delta(board):
    file = board.folder / "delta.safetensors"
    safetensors.numpy.save_file(BASE, file, {CONTENT: "Deltas"})
    [header] = locate(file).headers.values()
    with pytest.raises(UpdateError, match="takes no plain update"):
        check_for_pointer(board.pointer, header)


def test_round_thread_ends_with_the_round_or_the_site(board):
    others = round_threads()
    for name in "abc":
        board.wait(name)
    assert len(round_threads() - others) == 3
    board.sites["a"].leave_round()
    del board.sites["b"]
    gc.collect()
    board.announce(to="c", state=SeriesState.FAILED)
    eventually(lambda: round_threads() <= others)


def test_upload_that_waits_for_others_ends_when_the_pointer_moves_on(board):
    board.join("a")
    board.start(2)
    with pytest.raises(TooLate, match="round 1"):
        board.uploads["a"].result(30)


def test_cancelled_async_upload_stops_waiting(board):
    site = AsyncFederation(
        urls=board.invitation("a"),
        identity=board.folder / "a.key",
        roster=board.roster.fingerprint,
        state_dir=board.folder / "state",
    )

    async def cancel():
        await site.download(board.folder / "a.safetensors")
        with suppress(TimeoutError):
            await asyncio.wait_for(site.upload(trained("a")), 0.05)

    asyncio.run(cancel())  # joins the thread
    with pytest.raises(TooLate):
        asyncio.run(site.upload(trained("a")))


def test_site_does_not_enter_a_round_that_it_cannot_record(board):
    state = board.folder / "a.key.state"
    state.write_text("not a folder")
    with pytest.raises(ResourceError, match="cannot record"):
        board.wait("a")
    state.unlink()
    state.mkdir()
    for damaged in "", "[]", '{"round": "1"}', '{"round": 0, "roster": 1}':
        (state / f"{board.roster.id}.json").write_text(damaged)
        with pytest.raises(ResourceError, match="damaged"):
            board.wait("a")
    assert board.written("a") == []


def test_invalid_identity_arguments_are_rejected(board):
    with pytest.raises(TypeError, match="both identity and roster"):
        Federation(urls=board.invitation("a"), identity=board.folder / "a.key")
    with pytest.raises(ResourceError, match="64 hexadecimal"):
        board.site("a", roster="abc")
    board.site("a", identity=board.folder / "b.key")
    with pytest.raises(ResourceError, match="does not list the key"):
        board.wait("a")


def test_identity_file_is_private_and_never_overwritten_or_quoted(tmp_path):
    path = tmp_path / "north.key"
    public_key = create_identity(path).public_key
    if sys.platform != "win32":  # which has access control lists instead of modes
        assert path.stat().st_mode & 0o777 == 0o600
    with pytest.raises(ResourceError, match="already exists"):
        create_identity(path)
    assert read_identity(path).public_key == public_key
    path.write_bytes(path.read_bytes()[:60])
    for invalid in path, tmp_path / "missing.key", tmp_path:
        with pytest.raises(ResourceError, match="cannot read the identity") as raised:
            read_identity(invalid)
        assert "BEGIN" not in str(raised.value)
