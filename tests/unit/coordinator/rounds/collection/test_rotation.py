"""Selection of updates when more than maxCount have arrived."""

from collections import Counter

import pytest
from support.round_kit import (
    PREFIX,
    SMALL,
    assert_mean,
    make_round,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.rounds.collection.collect import Collector, select
from gradsharding._coordinator.rounds.collection.propose import SURPLUS, SURPLUS_ROTATING, propose
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase

ROTATING = {"updates_maxCount": 2, "updates_selection": "Rotating"}


def names(keys):
    return "".join(key.rpartition("/")[2][0] for key in keys)


def selected(bucket, wanted, uid="uid"):
    plan = propose(wanted, uid, Collector.of(bucket, wanted).collect(), SMALL)
    return names(p.key for p in plan.participants)


def test_first_uploader_and_others_are_all_used(bucket):
    """z uploads first, and each round closes at the first listing with maxCount updates."""
    used, values = Counter(), tensors(0, elements=10)
    for number in range(1, 31):
        prefix = f"{number}/updates/"
        wanted = spec(**ROTATING, updates_prefix=prefix, output_key=f"{number}/model.safetensors")
        round_ = make_round(bucket, spec=wanted)
        upload(bucket, "z.safetensors", values, prefix=prefix)
        assert round_.reconcile(Calls()).phase is RoundPhase.COLLECTING
        for name in "ab":
            upload(bucket, f"{name}.safetensors", values, prefix=prefix)
        assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING
        used.update(names(p.key for p in round_.reconcile(Calls()).plan.participants))
    assert used.total() == 60
    assert all(10 <= used[name] < 30 for name in "abz"), used  # 20 expected, deviation 2.6


def test_clients_get_equal_shares_of_many_rounds(bucket):
    for name in "abz":
        upload(bucket, f"{name}.safetensors", tensors(0, elements=10))
    collected, used = Collector.of(bucket, spec()).collect(), Counter()
    for number in range(3000):
        chosen, _ = select(collected, 2, f"{number}/model.safetensors")
        used.update(names(one.update.key for one in chosen))
    assert all(1900 <= used[name] <= 2100 for name in "abz"), used  # deviation 26


def test_rank_survives_replacements_and_retries(bucket):
    for name in "abcdefgh":
        upload(bucket, f"{name}.safetensors", tensors(0, elements=10))
    first = selected(bucket, spec(**ROTATING))
    for name in "hgfedcba":
        upload(bucket, f"{name}.safetensors", tensors(1, elements=10))
    assert selected(bucket, spec(**ROTATING), uid="retry") == first


@pytest.mark.parametrize(
    ("changes", "expected", "reason"),
    [
        ({}, "abc", SURPLUS),
        ({"updates_selection": "KeyOrder"}, "abc", SURPLUS),
        ({"updates_selection": "Rotating"}, "ace", SURPLUS_ROTATING),
    ],
)
def test_selected_updates_are_summed_in_key_order(bucket, platform, changes, expected, reason):
    updates = {name: (tensors(i), 1 + i) for i, name in enumerate("abcdez")}
    for name, (values, weight) in updates.items():
        upload(bucket, f"{name}.safetensors", values, weight)
    wanted = spec(updates_maxCount=3, **changes)
    assert wanted.digest() == spec().digest()
    document = run(make_round(bucket, spec=wanted), platform).document
    assert names(row["key"] for row in document["participants"]) == expected
    assert [(row["key"], row["reason"]) for row in document["surplus"]] == [
        (f"{PREFIX}{name}.safetensors", reason) for name in updates if name not in expected
    ]
    assert_mean(bucket, [updates[name] for name in expected])
