"""A restarted site may enter its round again, but only one of its processes goes beyond Keys."""

import json
import sys

import numpy as np
import pytest
from support.secure_sites import BASE, STEPS, eventually, trained

from gradsharding._shared.secure.phases import Phase, ProtocolError, message_key
from gradsharding._site.federation.errors import TooLate
from gradsharding._site.federation.secure.ledger import Ledger
from gradsharding.api.pointer import SeriesState


def restart(board, name):
    """Start a second process, and wait until it has replaced the first one's keys."""
    keys = board.messages(name)[name]
    board.site(name)
    board.fetch(name)
    eventually(lambda: board.stored(Phase.KEYS, name) != keys)


def test_site_that_restarts_before_the_key_exchange_completes_the_round(board):
    board.fetch("d")
    board.messages("d")
    board.sites["d"].close()
    restart(board, "d")
    assert board.sites["d"].assignment.reset_state
    board.join()
    board.run()
    weights = [board.roster.weight_of(name) for name in STEPS]
    assert np.allclose(board.mean(), np.average(list(STEPS.values()), weights=weights))


def test_site_whose_earlier_keys_were_published_is_too_late(board):
    board.join("abc")
    board.fetch("d")
    published = board.forge(board.messages())
    board.sites["d"].close()
    restart(board, "d")
    board.show(Phase.KEYS, published, to="d")
    with pytest.raises(TooLate):
        board.sites["d"].upload(trained("d"))
    assert board.written("d") == [Phase.KEYS]
    board.start(2)
    assert board.wait("d").round == 2


def test_site_sends_lost_keys_again(board):
    board.bucket.store.before = lambda _operation, _key: None  # do not slow the polls down
    board.fetch("d")
    keys = board.messages("d")
    board.bucket.delete([message_key(board.prefix, Phase.KEYS, "d")])
    assert board.messages("d") == keys
    board.join()
    board.run()
    assert set(board.transcript.survivors) == set(STEPS)


def test_resending_never_replaces_the_keys_of_a_later_process(board):
    board.fetch("d")
    board.messages("d")
    key = message_key(board.prefix, Phase.KEYS, "d")
    board.bucket.put(key, b"later keys")
    writes = []

    def count_writes(operation, written):
        if (operation, written) == ("http PUT", key):
            writes.append(written)

    board.bucket.store.before = count_writes
    eventually(lambda: len(writes) >= 2)  # the second shows that the first has ended
    assert board.stored(Phase.KEYS, "d") == b"later keys"


def test_hiding_the_published_keys_does_not_lead_back_into_the_round(board):
    board.join("abc")
    board.wait("d")
    board.run(until=Phase.UPDATE)
    board.bucket.delete([info.key for info in board.bucket.list(f"seen/d/{board.prefix}")])
    board.site("d")
    with pytest.raises(TimeoutError):
        board.wait("d")
    assert "already entered round 1" in board.told[0]


def test_replaced_process_deals_no_shares_even_for_its_own_keys(board):
    board.join("abc")
    board.fetch("d")
    first = board.sites["d"]
    published = board.forge(board.messages())
    restart(board, "d")
    board.sites["d"].close()
    board.show(Phase.KEYS, published, to="d")
    board.show(Phase.SHARES, b"{}", to="d")  # so that a process with shares does not wait
    with pytest.raises(TooLate, match="another process"):
        first.upload(trained("d"))
    assert board.written("d") == [Phase.KEYS]


@pytest.mark.parametrize("changed", ["model", "rounds"])
def test_site_does_not_mask_if_its_trainer_got_something_else_before_the_restart(board, changed):
    """The trainer may have resumed from a checkpoint that it made of those inputs."""
    other = board.put_model("other", {**BASE, "w": BASE["w"] + 1})
    changes = {"model": other} if changed == "model" else {"rounds": 1}
    board.announce(to="d", **changes)
    board.fetch("d")
    board.announce()
    restart(board, "d")
    board.show(Phase.KEYS, b"{}", to="d")  # so that a site that masks does not wait
    with pytest.raises(ProtocolError, match="two downloads"):
        board.sites["d"].upload(trained("d"))


@pytest.mark.parametrize("closed_by", ["site", "pointer"])
def test_model_that_arrives_after_leaving_also_counts_after_a_restart(board, closed_by):
    other = board.put_model("other", {**BASE, "w": BASE["w"] + 1})
    board.announce(to="d", model=other)
    board.wait("d")
    board.messages("d")
    if closed_by == "site":
        board.sites["d"].leave_round()
    else:
        board.announce(to="d", model=other, state=SeriesState.AGGREGATING)
        with pytest.raises(TimeoutError):
            board.wait("d")
    board.sites["d"].download(board.folder / "d.safetensors")
    board.announce()
    restart(board, "d")
    board.show(Phase.KEYS, b"{}", to="d")  # so that a site that masks does not wait
    with pytest.raises(ProtocolError, match="two downloads"):
        board.sites["d"].upload(trained("d"))


def test_pointer_alone_does_not_lead_a_process_back_into_its_round(board):
    board.start(5)
    board.wait("a")
    for number in (4, 5):
        board.start(number)
        with pytest.raises(TimeoutError):
            board.wait("a")


def test_record_of_an_earlier_release_keeps_its_round_closed(board):
    key = board.folder / "a.key"
    Ledger(key).enter(board.roster, 1, entrant="first")
    (path,) = (board.folder / "a.key.state").glob("*.json")
    record = json.loads(path.read_text())
    path.write_text(json.dumps({name: record[name] for name in ("round", "roster", "confirmed")}))
    assert Ledger(key).enter(board.roster, 1, entrant="second") == 1


def test_one_closed_record_of_a_linked_key_closes_the_round(board):
    key = board.folder / "a.key"
    link = board.folder / "link.key"
    link.symlink_to(key)
    (board.folder / "link.key.state").mkdir()
    Ledger(link).enter(board.roster, 1, entrant="first")
    (path,) = (board.folder / "link.key.state").glob("*.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"entrant": None}))
    assert Ledger(link).enter(board.roster, 1, entrant="second") == 1


@pytest.mark.skipif(sys.platform == "win32", reason="Wine silently creates no link")
def test_no_shares_are_dealt_while_a_read_only_record_stays_open(board, monkeypatch):
    key = board.folder / "a.key"
    link = board.folder / "link.key"
    link.symlink_to(key)
    (board.folder / "link.key.state").mkdir()
    Ledger(link).enter(board.roster, 1, entrant="first")
    # Permissions do not bind root, so the check of the key's own folder is replaced.
    monkeypatch.setattr("os.access", lambda folder, _mode: folder.name != "a.key.state")
    assert not Ledger(link).claim_shares(board.roster, "first")
