"""Building and interpreting the round objects of a series."""

import pytest
from support.series_kit import series

from gradsharding._coordinator.series.progress import RoundEnd
from gradsharding.api.series import parse_series
from gradsharding.api.spec import parse_round
from gradsharding.kube.rounds.reconciler import identity_of
from gradsharding.kube.series.owned_rounds import delivered_to, owned_rounds, round_body

OWNER = {
    "apiVersion": "gradsharding.dev/v1alpha1",
    "kind": "AggregationSeries",
    "metadata": {"name": "digits", "uid": "owner"},
}
CREATED = "2026-11-01T00:00:00Z"
CREATED_SECONDS = 1793491200.0


def condition(kind, status, reason="Because", at=CREATED):
    return {"type": kind, "status": status, "reason": reason, "message": "it is so", "lastTransitionTime": at}  # fmt: skip


def body(*conditions, number=7, tries=2, **metadata):
    made = round_body(parse_series(series(rounds=9)), OWNER, number, 6, tries)
    made["metadata"] |= {"uid": f"uid-{number}", "creationTimestamp": CREATED} | metadata
    return made | {"status": {"conditions": list(conditions)}}


def seen(*conditions, **metadata):
    (found,) = owned_rounds([body(*conditions, **metadata)], "owner", 0.0).values()
    return found


def test_round_body_has_spec_and_owner():
    made = round_body(parse_series(series(rounds=9)), OWNER, 7, 6, 2)
    assert parse_round(made) == parse_series(series(rounds=9)).round(7, 6)
    assert made["metadata"]["name"] == "digits-7"
    assert made["metadata"]["ownerReferences"][0]["controller"]
    assert (seen().number, seen().tries) == (7, 2)


@pytest.mark.parametrize("changes", [{}, {"pointer": None}])
def test_round_body_records_pointer(changes):
    made = round_body(parse_series(series(**changes)), OWNER, 1, None, 1)
    made["metadata"] |= {"namespace": "default", "uid": "u", "creationTimestamp": CREATED}
    assert identity_of(made).has_pointer == (not changes)


@pytest.mark.parametrize(
    ("conditions", "end"),
    [
        ((), None),
        ((condition("Succeeded", "Unknown"),), None),
        ((condition("Succeeded", "True"),), RoundEnd.SUCCEEDED),
        ((condition("Succeeded", "False"),), RoundEnd.FAILED),
    ],
)
def test_end_follows_succeeded_condition(conditions, end):
    assert seen(*conditions).end is end
    assert seen(*conditions, deletionTimestamp=CREATED).end is None, "its name is not free yet"


def test_foreign_rounds_are_ignored():
    assert owned_rounds([body()], "another series of this name", 0.0) == {}
    assert owned_rounds([body(labels={})], "owner", 0.0) == {}
    assert owned_rounds([body(ownerReferences=[])], "owner", 0.0) == {}


def test_tries_default_to_one():
    assert seen(annotations={}).tries == 1


def test_collection_state_and_start():
    assert seen().is_collecting
    assert seen(condition("Planned", "False")).is_collecting
    assert not seen(condition("Planned", "True")).is_collecting
    assert not seen(condition("Succeeded", "False")).is_collecting
    assert seen().opened == CREATED_SECONDS
    resumed = condition("Suspended", "False", at="2026-11-01T01:00:00Z")
    assert seen(resumed).opened == CREATED_SECONDS + 3600
    held = body()
    held["spec"]["suspend"] = True
    (found,) = owned_rounds([held], "owner", 0.0).values()
    assert found.opened is None


@pytest.mark.parametrize(
    ("spec", "updates", "count"),
    [
        pytest.param({}, {}, 0, id="not-listed"),
        pytest.param({}, {"accepted": 2, "awaited": ["c"]}, 2, id="collecting"),
        pytest.param({}, {"accepted": 2}, 2, id="closed-at-the-deadline"),
        pytest.param({}, {"accepted": 3, "awaited": ["c"]}, 2, id="to-be-replaced"),
        pytest.param({}, {"accepted": 4}, 3, id="member-just-removed"),
        pytest.param({"secureAggregation": {}}, {"accepted": 0, "awaited": ["c"]}, 0, id="keys"),
        pytest.param({"secureAggregation": {}}, {"accepted": 3, "awaited": ["c"]}, 3, id="unmask"),
    ],
)
def test_deliveries_count_usable_updates(spec, updates, count):
    round_ = body()
    round_["spec"] |= spec | {"members": [{"name": name} for name in "abc"]}
    round_["status"]["updates"] = updates
    assert delivered_to(owned_rounds([round_], "owner", 0.0), 7) == (count, 3)


@pytest.mark.parametrize("number", [7, 8, None])
def test_deliveries_need_a_round_with_members(number):
    assert delivered_to({7: seen()}, number) is None
