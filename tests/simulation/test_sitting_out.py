"""Sites without examples. ``promptness`` requires that no round waits for them."""

import pytest
from simulation.features import ADAM, DEADLINE_SECONDS, members
from simulation.ledger import model_key

from gradsharding._coordinator.rounds.participation import client_outcomes
from gradsharding._coordinator.rounds.results import ended_manifest
from gradsharding._shared.documents.manifest import Manifest
from gradsharding.errors.reason import Reason


def contributors(world):
    ledger = world.ledger
    return {
        number: "".join(sorted(training.site for training in ledger.participants(number)))
        for number in ledger.counted
    }


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"members": members("ab"), "aggregation": ADAM},
        {"members": members("ab"), "lateUpdates": {"maxStaleness": 2, "exponent": 0}},
    ],
    ids=["credentials", "invited", "late"],
)
def test_site_sits_out_one_round_and_returns(start, fields):
    world = start(**fields)
    world.sites["b"].empty_rounds = {2}
    assert world.settle() is Reason.FINISHED
    assert contributors(world) == {1: "ab", 2: "a", 3: "ab"}
    assert world.sites["b"].downloads == [0, 1, 2, 3]
    outcomes = client_outcomes(Manifest(world.ledger.manifests[2]), "2/updates/")
    assert outcomes["b"].status == "SatOut"


def test_residual_outlasts_the_round_and_retention_deletes_the_notice(start):
    world = start(members=members("ab"), compression="Int8", rounds=4, retention={"rounds": 2})
    site = world.sites["b"]
    site.empty_rounds = {2}
    world.run_until(lambda: 1 in site.downloads)
    (residual,) = site.folder.rglob("residual.safetensors")
    before = residual.read_bytes()
    world.run_until(lambda: 2 in site.downloads)
    assert residual.read_bytes() == before
    assert "b" in world.ledger.stored_uploads(2)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.stored_uploads(2) == {}


@pytest.mark.parametrize(("empty", "min_count"), [("ab", 1), ("b", 2)])
def test_round_without_a_quorum_fails_once_all_have_responded(start, empty, min_count):
    world = start(members=members("ab"), min_count=min_count)
    for name in empty:
        world.sites[name].empty_rounds = {1}
    assert world.settle() is Reason.ROUND_FAILED
    failure = ended_manifest(world.bucket, model_key(1))
    assert f"minCount: {', '.join(empty)}" in failure.message


@pytest.mark.parametrize(("empty", "min_count"), [("ab", 1), ("b", 2)])
def test_round_without_members_waits_for_other_sites_to_reach_its_quorum(start, empty, min_count):
    world = start(min_count=min_count)
    for name in empty:
        world.sites[name].empty_rounds = {1}
    world.scheduler.run(DEADLINE_SECONDS - 1)
    assert set(world.ledger.stored_uploads(1)) == {"a", "b"}
    assert world.pointer.collects(1)
    assert world.settle() is Reason.ROUND_FAILED


def test_each_retry_waits_for_a_new_response(start):
    world = start(members=members("ab"), min_count=2, rounds=1, onRoundFailure="Retry", retries=2)
    site = world.sites["b"]
    site.empty_rounds = {1}
    site.training_seconds = 4.0
    world.run_until(lambda: len(site.downloads) == 2)
    site.empty_rounds = set()
    assert world.settle() is Reason.FINISHED
    assert contributors(world) == {1: "ab"}
    assert site.downloads == [0, 0, 0, 1]


def test_restarted_member_replaces_its_notice(start):
    world = start(members=members("ab"), rounds=1)
    world.sites["a"].training_seconds = DEADLINE_SECONDS - 2
    site = world.sites["b"]
    site.empty_rounds = {1}
    world.scheduler.run(7)
    assert list(world.ledger.stored_uploads(1)) == ["b"]
    site.empty_rounds = set()
    site.start()
    assert world.settle() is Reason.FINISHED
    assert contributors(world) == {1: "ab"}


def test_late_notice_does_not_apply_to_the_next_round(start):
    world = start(members=members("ab"), rounds=2, lateUpdates={"maxStaleness": 1, "exponent": 0})
    site = world.sites["b"]
    site.empty_rounds = {1}
    site.training_seconds = DEADLINE_SECONDS + 4
    world.reach(2)
    site.training_seconds = 4.0
    assert world.settle() is Reason.FINISHED
    assert contributors(world) == {1: "a", 2: "ab"}
