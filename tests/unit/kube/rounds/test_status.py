from dataclasses import replace
from datetime import datetime

import pytest
from crd.rules import read_schema
from support.round_kit import manifest

from gradsharding._coordinator.rounds.rules.manifest import no_participation
from gradsharding._coordinator.rounds.state.step import Counts, Finished, RoundPhase
from gradsharding.errors import ModelWarning
from gradsharding.kube.rounds.status import (
    RoundObservation,
    collecting_since,
    is_terminal,
    must_write,
    parse_time,
    project,
)

SPEC = manifest()["spec"]
T0 = datetime.fromisoformat("2026-11-01T10:00:00Z").timestamp()


def at(seconds):
    return f"2026-11-01T10:00:{seconds:02d}Z"


def conditions(status):
    return {
        c["type"]: (c["status"], c["reason"], c["message"], c["lastTransitionTime"])
        for c in status["conditions"]
    }


def run(*seen, generation=1):
    """Project one observation per second, each onto the previous status."""
    status = {}
    for second, one in enumerate(seen):
        status = project(status, one, SPEC, generation, T0 + second)
    return status


COLLECTING = RoundObservation(RoundPhase.COLLECTING, Counts(3, 2, 1), "2 of 8 are there")
REDUCING = RoundObservation(
    RoundPhase.REDUCING,
    Counts(excluded=0, participants=2, shards=4, shards_reported=1),
    "",
    1,
    "abc",
    active=3,
)
ALL_DONE = RoundObservation(
    RoundPhase.COMPLETING, Counts(shards=4, shards_reported=4), "", 1, "abc"
)


def ended(succeeded, reason, **document):
    participation = no_participation("uid", "digest")
    return RoundObservation(
        RoundPhase.ENDING,
        finished=Finished(succeeded, reason, f"because {reason}", {**participation, **document}),
    )


def test_collecting():
    status = run(COLLECTING)
    assert status["startTime"] == at(0)
    assert status["updates"] == {"found": 3, "accepted": 2, "rejected": 1}
    assert conditions(status) == {
        "Collected": ("False", "Collecting", "2 accepted, 1 rejected", at(0)),
        "Planned": ("False", "NoPlanYet", "", at(0)),
        "Reduced": ("False", "ShardsMissing", "", at(0)),
        "Succeeded": ("Unknown", "Collecting", "2 of 8 are there", at(0)),
    }
    assert "shards" not in status
    assert "plan" not in status
    assert not is_terminal(status)


def test_reducing():
    status = run(COLLECTING, REDUCING)
    assert status["startTime"] == at(0)
    assert status["plan"] == {"revision": 1, "sha256": "abc"}
    assert status["shards"] == {
        "total": 4,
        "succeeded": 1,
        "progress": "1/4",
        "active": 3,
        "retried": 0,
    }
    assert status["updates"] == {
        "found": 3,
        "accepted": 2,
        "rejected": 1,
        "excluded": 0,
        "participants": 2,
    }
    found = conditions(status)
    assert found["Collected"] == ("True", "QuorumMet", "2 accepted, 1 rejected", at(1))
    assert found["Planned"] == ("True", "PlanStored", "", at(1))
    assert found["Reduced"] == ("False", "ShardsMissing", "1/4", at(0))
    assert found["Succeeded"] == (
        "Unknown",
        "Reducing",
        "reducers are processing the shards",
        at(0),
    )


def test_reduced():
    assert conditions(run(REDUCING, ALL_DONE))["Reduced"] == ("True", "AllShardsDone", "4/4", at(1))


def test_a_new_revision_is_not_reduced_yet():
    again = RoundObservation(RoundPhase.REDUCING, Counts(shards=4, shards_reported=0), "", 2, "def")
    status = run(REDUCING, ALL_DONE, again)
    assert conditions(status)["Reduced"] == ("False", "ShardsMissing", "0/4", at(2))
    assert status["plan"]["revision"] == 2


def test_success():
    output = {"bytes": 12, "etag": "e-1"}
    status = run(
        COLLECTING,
        ended(True, "Succeeded", output=output, participants=[{"key": "a"}, {"key": "b"}]),
    )
    assert is_terminal(status)
    assert status["completionTime"] == at(1)
    assert status["output"] == {
        **output,
        "size": "12 B",
        "manifest": "round/model.safetensors.manifest.json",
    }
    assert status["updates"] == {
        "found": 2,
        "accepted": 2,
        "participants": 2,
        "rejected": 0,
        "excluded": 0,
    }
    assert [state for state, *_ in conditions(status).values()] == ["True"] * 4


@pytest.mark.parametrize(
    ("bill", "cap"), [({}, 128), ({"cost": {"memory_mb": 512}}, 512)], ids=["Knative", "Lambda"]
)
def test_success_without_attempts_has_the_real_cap_and_no_peak(bill, cap):
    status = run(ended(True, "Succeeded", output={"bytes": 12, "etag": "e-1"}, **bill))
    assert status["function"] == {"memoryMiB": cap}


def test_failure_before_a_plan():
    status = run(COLLECTING, ended(False, "QuorumNotMet", rejected=[{"key": "a", "reason": "b"}]))
    assert is_terminal(status)
    assert "output" not in status
    found = conditions(status)
    assert found["Succeeded"] == ("False", "QuorumNotMet", "because QuorumNotMet", at(1))
    assert [found[kind][:2] for kind in ("Collected", "Planned", "Reduced")] == [
        ("False", "RoundEnded")
    ] * 3
    assert status["updates"]["rejected"] == 1


def test_ignored_objects_are_counted_while_collecting_and_at_the_end():
    collecting = replace(COLLECTING, counts=replace(COLLECTING.counts, ignored=3))
    assert run(collecting)["updates"]["ignored"] == 3
    ended_ = run(
        collecting,
        ended(True, "Succeeded", ignored={".pt": 3, "others": 1}, output={"bytes": 1, "etag": "e"}),
    )
    assert ended_["updates"]["ignored"] == 4


def test_failure_after_a_plan():
    found = conditions(run(REDUCING, ended(False, "OutOfMemory")))
    assert found["Collected"][:2] == ("True", "QuorumMet")
    assert found["Reduced"][:2] == ("False", "RoundEnded")


def test_blocker_is_reported_and_cleared():
    blocker = RoundObservation(
        RoundPhase.REDUCING, blocker=("SecretUnusable", "create it"), active=1
    )
    status = run(REDUCING, blocker)
    assert conditions(status)["Succeeded"] == ("Unknown", "SecretUnusable", "create it", at(0))
    assert status["shards"]["succeeded"] == 1, "unobserved fields are preserved"
    assert conditions(run(REDUCING, blocker, REDUCING))["Succeeded"][1] == "Reducing"


def test_suspended_and_resumed():
    suspended = RoundObservation(RoundPhase.COLLECTING, suspended=True)
    assert "Suspended" not in conditions(run(COLLECTING))
    status = run(COLLECTING, suspended)
    assert conditions(status)["Suspended"][:2] == ("True", "Suspended")
    assert conditions(status)["Succeeded"][:2] == ("Unknown", "Suspended")
    status = run(COLLECTING, suspended, COLLECTING, COLLECTING)
    assert conditions(status)["Suspended"] == ("False", "Resumed", "", at(2))


def test_collecting_since():
    suspended = RoundObservation(RoundPhase.COLLECTING, suspended=True)
    assert collecting_since({}, 5.0, T0) == 5.0
    assert collecting_since(run(COLLECTING), 5.0, T0) == 5.0
    assert collecting_since(run(suspended), 5.0, T0 + 9) == T0 + 9, "resumed just now"
    assert collecting_since(run(suspended, COLLECTING, COLLECTING), 5.0, T0 + 9) == T0 + 1


def test_retries_before_a_restart_still_count():
    one = RoundObservation(RoundPhase.REDUCING, REDUCING.counts, "", 1, "abc", retried=3)
    assert run(one, REDUCING)["shards"]["retried"] == 3


def test_generation():
    status = run(COLLECTING, generation=4)
    assert status["observedGeneration"] == 4
    assert {c["observedGeneration"] for c in status["conditions"]} == {4}


def test_unknown_status_fields_are_dropped():
    assert "note" not in project({"note": 1}, COLLECTING, SPEC, 1, T0)


def test_message_is_truncated():
    assert (
        len(
            conditions(run(RoundObservation(RoundPhase.COLLECTING, message="x" * 40000)))[
                "Succeeded"
            ][2]
        )
        == 32768
    )


@pytest.mark.parametrize(
    ("new", "since", "wanted"),
    [
        (COLLECTING, 1e9, False),
        (RoundObservation(RoundPhase.COLLECTING, Counts(4, 3, 1), "3 of 8"), 4.9, False),
        (RoundObservation(RoundPhase.COLLECTING, Counts(4, 3, 1), "3 of 8"), 5.0, True),
        (
            RoundObservation(
                RoundPhase.COLLECTING, Counts(3, 2, 1), "2 of 8 are there", suspended=True
            ),
            0.0,
            True,
        ),
        (RoundObservation(RoundPhase.COLLECTING, blocker=("StoreUnreachable", "no")), 4.9, False),
        (RoundObservation(RoundPhase.COLLECTING, blocker=("StoreUnreachable", "no")), 5.0, True),
        (REDUCING, 0.0, True),
        (ended(False, "QuorumNotMet"), 0.0, True),
    ],
    ids=[
        "nothing",
        "counters, too early",
        "counters",
        "suspended",
        "blocker, too early",
        "blocker",
        "a transition",
        "an end",
    ],
)
def test_must_write_throttles_counters(new, since, wanted):
    old = run(COLLECTING)
    assert must_write(old, project(old, new, SPEC, 1, T0 + 60), since, 5.0) is wanted


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({}, RoundObservation(RoundPhase.COLLECTING, blocker=("SecretUnusable", "no"))),
        (run(REDUCING), RoundObservation(RoundPhase.REDUCING, blocker=("StoreUnreachable", "no"))),
    ],
    ids=["the first status", "blocker while functions run"],
)
def test_must_write_urgent_changes(old, new):
    assert must_write(old, project(old, new, SPEC, 1, T0 + 60), 0.0, 5.0)


def test_parse_time():
    assert parse_time("1970-01-01T00:01:00Z") == 60.0


def test_warnings_appear_with_the_plan_and_are_kept():
    planned, committed = ModelWarning("Planned", "a"), ModelWarning("Committed", "b")
    warned = replace(REDUCING, warnings=(planned,))
    assert "warnings" not in run(COLLECTING, REDUCING, ended(True, "Succeeded"))
    assert run(COLLECTING, warned, ALL_DONE)["warnings"] == [planned.to_json()]
    rows = [planned.to_json(), committed.to_json()]
    assert run(warned, ended(True, "Succeeded", warnings=rows))["warnings"] == rows


@pytest.mark.parametrize("plural", ["aggregationrounds", "aggregationseries"])
def test_warnings_fit_the_crd(plural):
    schema = read_schema(plural)["properties"]["status"]["properties"]["warnings"]
    rows = [{"code": f"Code{number}", "message": "x" * 5000} for number in range(40)]
    found = run(ended(True, "Succeeded", warnings=rows))["warnings"]
    assert len(found) == schema["maxItems"]
    assert len(found[0]["message"]) <= schema["items"]["properties"]["message"]["maxLength"]


def test_blocked_round_warns_about_the_region_of_its_endpoint():
    store = {"endpoint": "https://s3.eu-central-1.amazonaws.com", "region": "us-east-1"}
    blocked = RoundObservation(RoundPhase.COLLECTING, blocker=("StoreDenied", "access denied"))
    status = project({}, blocked, SPEC | {"store": store}, 1, T0)
    assert [warning["code"] for warning in status["warnings"]] == ["RegionMismatch"]
    assert project(status, blocked, SPEC | {"store": store}, 1, T0) == status
