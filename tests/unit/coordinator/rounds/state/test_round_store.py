"""Reuse of the round store's listing between reconciliations."""

import pytest
from support.memory_store import MemoryStore
from support.round_kit import OUTPUT

from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.rounds.state.outcome import Decision, Verdict
from gradsharding._coordinator.rounds.state.round_store import RoundStore

FAILED = Decision(Verdict.FAILED, 1, ())


@pytest.fixture
def store():
    with MemoryStore() as made:
        yield made


@pytest.fixture
def rounds(store):
    bucket = store.bucket("federation")
    return [RoundStore(bucket, Keys(OUTPUT, "uid-1", ())) for _ in range(2)]


def lists(store):
    """Return a list that records every subsequent LIST request."""
    seen = []
    store.before = lambda op, _key: seen.append(op) if op == "list" else None
    return seen


def test_listing_is_reused_once_after_own_write(store, rounds):
    mine, _ = rounds
    mine.observe()
    seen = lists(store)
    mine.decide(FAILED, {})
    listing = mine.observe()
    assert seen == []
    assert listing.revisions == (1,)
    assert mine.decided(listing).verdict is Verdict.FAILED
    mine.observe()
    assert seen == ["list"], "only the next pass knows"


def test_ended_invocation_forces_listing(store, rounds):
    mine, _ = rounds
    mine.observe(ends=2)
    mine.decide(FAILED, {})
    seen = lists(store)
    mine.observe(ends=3)
    assert seen == ["list"]


def test_lost_decision_forces_listing(store, rounds):
    mine, twins = rounds
    mine.observe()
    twins.decide(FAILED, {})
    seen = lists(store)
    mine.decide(Decision(Verdict.COMPLETE, 1, ()), {})
    assert mine.decided(mine.observe()).verdict is Verdict.FAILED
    assert seen == ["list"]
