"""The record of each member's values, under both runners."""

import json

import pytest
from simulation.features import members, secure
from simulation.joining_site import JoiningSite
from simulation.ledger import model_key

from gradsharding.errors.reason import Reason


def records(world):
    keys = sorted(key for key in world.ledger.objects if key.endswith(".sites.series.json"))
    return [json.loads(world.bucket.get(key))["values"] for key in keys]


def test_slow_site_is_timed(start_real):
    world = start_real(rounds=2, members=members("abc"))
    world.sites["c"].training_seconds = 40
    assert world.settle() is Reason.FINISHED
    seconds = records(world)[1]["(seconds)"]
    assert seconds["c"] == pytest.approx(42, abs=3)
    assert seconds["a"] < 10


def test_restarted_runner_times_only_what_it_saw_arrive(start_real):
    world = start_real(rounds=1, members=members("abc"))
    world.sites["c"].training_seconds = 40
    world.scheduler.run(25)
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    (values,) = records(world)
    assert set(values["loss"]) == set("abc")
    assert values["(seconds)"] == {"c": pytest.approx(42, abs=3)}


def test_record_has_the_sample(start):
    world = start(rounds=3, members=members("abcd"), sampling={"count": 2})
    assert world.settle() is Reason.FINISHED
    samples = [{one.site for one in world.ledger.participants(number)} for number in (1, 2, 3)]
    assert [set(values["loss"]) for values in records(world)] == samples


def test_secure_round_stores_no_record_even_if_sites_share_metrics(start_real, monkeypatch):
    identity = JoiningSite._identity
    monkeypatch.setattr(
        JoiningSite, "_identity", lambda site: identity(site) | {"share_metrics": True}
    )
    world = start_real(rounds=1, min_count=3, **secure("abc"))
    assert world.settle() is Reason.FINISHED
    assert "loss" in json.loads(world.bucket.get(f"{model_key(1)}.manifest.json"))["metrics"]
    assert records(world) == []


def test_no_invitation_ever_names_the_record(start_real):
    world = start_real(
        rounds=3, members=members("abc"), evaluation={}, best={"metric": "loss", "mode": "Min"}
    )
    documents = set()
    check = world.scheduler.check

    def collect_and_check():
        documents.update(map(json.dumps, world.ledger.access.values()))
        check()

    world.scheduler.check = collect_and_check
    assert world.settle() is Reason.FINISHED
    assert len(records(world)) == 3
    granted = "".join(documents)
    assert f"{model_key(2)}.manifest.json" in granted
    assert ".sites.series.json" not in granted
