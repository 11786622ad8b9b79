"""Rounds with late updates: which updates are eligible, and what is recorded about them."""

import json
import math

import numpy as np
import pytest
import safetensors.numpy
from support.counted_updates import (
    added,
    contributions,
    deliver,
    key_of,
    late_series,
    put_initial_model,
)
from support.pointers import write_pointer
from support.round_kit import SMALL, make_round, run
from support.small_updates import weights

from gradsharding._coordinator.rounds.checks.agreement import UNMARKED
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.participation import member_outcomes
from gradsharding._coordinator.rounds.results import committed_manifest, ended_manifest
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase
from gradsharding._tools.plans.preview import preview
from gradsharding._tools.verification.verify import verify
from gradsharding.api.pointer import SeriesState
from gradsharding.errors.reason import Reason
from gradsharding.formats.metadata.metrics import METRICS

SERIES = late_series(exponent=1)


@pytest.fixture
def run_round(bucket, platform):
    """Run a round after the listed members have delivered on time. Round 1 has used north."""

    def run_one(number, before, *members, series=SERIES, **options):
        for member in members:
            deliver(bucket, member, number)
        spec = series.round(number, before)
        return run(make_round(bucket, wait=False, spec=spec, **options), platform)

    put_initial_model(bucket)
    assert run_one(1, None, "north").succeeded
    return run_one


def eligible(bucket, number, before, series=SERIES):
    spec = series.round(number, before)
    collected = Collector.of(bucket, spec).collect(members=spec.members)
    return [one.update.key for one in collected.accepted], [one.key for one in collected.rejected]


def test_late_update_is_discounted_recorded_and_verified(bucket, run_round):
    deliver(bucket, "south", 1)
    run_round(2, 1, "north")
    spec = SERIES.round(2, 1)
    assert added(bucket, spec) == {("north", 2): 0.5, ("south", 1): 0.25}
    manifest = committed_manifest(bucket, spec.output.key)
    rows = [one[2:] for one in manifest.contributions]
    assert rows == [("south", 1, 1, 0.5), ("north", 2, 0, 1.0)]
    outcomes = member_outcomes(manifest, spec.updates.prefix)
    assert [one.status for one in outcomes.values()] == ["Used", "Used", "Absent"]
    verify(bucket, bucket, spec.output.key)


def test_late_update_counts_as_delivered(bucket, run_round):
    deliver(bucket, "south", 1)
    deliver(bucket, "north", 2)
    round_ = make_round(bucket, spec=SERIES.round(2, 1))
    assert round_.reconcile(Calls()).awaited == ("west",)
    deliver(bucket, "west", 1)
    assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING


def test_used_member_cannot_count_again_by_overwriting(bucket, run_round):
    deliver(bucket, "north", 1, version=1)
    assert eligible(bucket, 2, 1) == ([], [])


def test_only_the_newest_update_counts_and_spends_the_older(bucket, run_round):
    deliver(bucket, "south", 1)
    run_round(2, 1, "south")
    assert contributions(bucket, SERIES.round(2, 1)) == {("south", 2): 0}
    assert eligible(bucket, 3, 2) == ([], [])


def test_update_expires_after_max_staleness(bucket, run_round):
    run_round(2, 1, "north")
    run_round(3, 2, "north")
    deliver(bucket, "south", 1)
    deliver(bucket, "west", 2)
    assert eligible(bucket, 4, 3) == ([key_of("west", 2)], [])


def test_skipped_round_adds_no_staleness(bucket, run_round):
    assert run_round(2, 1).reason == Reason.QUORUM_NOT_MET
    deliver(bucket, "south", 1)
    deliver(bucket, "west", 2)
    run_round(3, 1)
    assert contributions(bucket, SERIES.round(3, 1)) == {("south", 1): 1, ("west", 2): 0}


def test_failed_round_spends_nothing_and_names_late_members(bucket, run_round):
    deliver(bucket, "south", 1)
    assert not run_round(2, 1, series=late_series(exponent=1, min_count=2)).succeeded
    outcome = ended_manifest(bucket, SERIES.output_key(2))
    assert member_outcomes(outcome, "digits/2/updates/")["south"].status == "Unused"
    assert eligible(bucket, 3, 1) == ([key_of("south", 1)], [])


@pytest.mark.parametrize("others", [["north"], []], ids=["committed", "skipped"])
@pytest.mark.parametrize("fault", [{"value": math.nan}, {"content": None}], ids=["nan", "unmarked"])
def test_refused_update_is_not_read_again_but_its_replacement_is(bucket, run_round, others, fault):
    deliver(bucket, "south", 1, **fault)
    assert run_round(2, 1, *others).succeeded == bool(others)
    before = 2 if others else 1
    assert eligible(bucket, 3, before) == ([], [])
    deliver(bucket, "south", 1)
    assert eligible(bucket, 3, before) == ([key_of("south", 1)], [])


def test_unmarked_update_is_rejected(bucket, run_round):
    deliver(bucket, "south", 2, content=None)
    run_round(2, 1, "north")
    manifest = committed_manifest(bucket, SERIES.output_key(2))
    assert manifest.reasons("rejected") == {key_of("south", 2): UNMARKED}


@pytest.mark.parametrize("loss", ["damaged", "deleted", "deleted with its model"])
def test_lost_manifest_closes_the_rounds_up_to_it(bucket, run_round, loss):
    run_round(2, 1, "south")
    deliver(bucket, "west", 2)
    model = SERIES.output_key(1)
    bucket.put(f"{model}.manifest.json", b"{")
    if loss != "damaged":
        bucket.delete([f"{model}.manifest.json", *([model] if loss != "deleted" else [])])
    assert eligible(bucket, 3, 2) == ([key_of("west", 2)], [])


def test_rerun_of_a_committed_round_leaves_a_late_update_for_the_next(bucket, run_round):
    deliver(bucket, "south", 1)
    assert run_round(1, None, rerun=True).reason == Reason.ALREADY_COMMITTED
    assert run_round(1, None, uid="another").reason == Reason.ALREADY_COMMITTED
    assert eligible(bucket, 2, 1) == ([key_of("south", 1)], [])


def test_preview_shows_a_late_update_with_its_explicit_weight(bucket, run_round):
    series = late_series(aggregation={"weighting": "Explicit", "weights": {"south": 3}})
    deliver(bucket, "south", 1)
    updates = preview(series.round(2, 1), bucket, bucket, tuning=SMALL)["updates"]
    lateness = {"origin": 1, "staleness": 1, "discount": 1.0}
    assert updates["participants"] == [{"key": key_of("south", 1), "weight": 3, **lateness}]
    assert "unused_weights" not in updates


def test_pointer_names_an_update_that_a_skipped_round_refused(bucket, run_round):
    deliver(bucket, "south", 2, value=math.nan)
    deliver(bucket, "west", 2)
    series = late_series(exponent=1, min_count=2)
    assert not run_round(2, 1, series=series).succeeded
    stored = write_pointer(bucket, series, SeriesState.COLLECTING, 3, 1)
    assert stored.unusable == (bucket.stat(key_of("south", 2)).etag,)


def test_metrics_of_a_stale_update_are_not_attributed_to_the_base(bucket, run_round):
    delta = safetensors.numpy.load(bucket.get(key_of("north", 1)))
    for key, loss in ((key_of("south", 1), 9), (key_of("north", 2), 1)):
        bucket.put(key, weights(0, "Deltas", {METRICS: json.dumps({"loss": loss})}, **delta))
    run_round(2, 1)
    manifest = committed_manifest(bucket, SERIES.output_key(2))
    assert (manifest.metric_means, manifest.partial_coverage) == ({"loss": 1}, {"loss": 0.5})
    verify(bucket, bucket, SERIES.output_key(2))


def test_late_count_of_zero_does_not_sit_out_a_later_round(bucket, run_round):
    bucket.put(key_of("south", 1), safetensors.numpy.save({"w": np.ones(4)}, {"num_examples": "0"}))
    assert eligible(bucket, 2, 1) == ([], [])
