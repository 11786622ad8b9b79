"""Progress snapshots and their display."""

import pytest
from support.round_kit import SMALL, spec

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import ExcludedUpdate, Participant
from gradsharding._coordinator.planning.planner import PlanRequest, first_plan, next_plan
from gradsharding._coordinator.rounds.state.step import Calls, Counts, RoundPhase, Step
from gradsharding.cli.ui.display import Display, countdown, snapshot_of
from gradsharding.cli.ui.summary import summary
from gradsharding_reducer.task import Extent


@pytest.fixture
def plan():
    """Four equal parts in two shards, 5 updates."""
    layout = TensorLayout.of([("a", "F32", (16_384,))])
    participants = [
        Participant(f"{i}.npy", "e", None, 1, (Extent(0, 65_536, 0, 128),)) for i in range(5)
    ]
    plan = first_plan(
        spec(function_memoryMiB=128), PlanRequest("uid", layout, participants), tuning=SMALL
    )
    assert len(plan.shards) == 2
    return plan


def reducing(plan, parts, shards=0):
    counts = Counts(shards=2, shards_reported=shards, parts_reported=parts)
    return Step(RoundPhase.REDUCING, plan=plan, counts=counts)


def test_progress_counts_finished_parts_and_running_reads(plan):
    total = 5 * 65_536
    seen = snapshot_of(reducing(plan, 0), {})
    assert (seen.done, seen.total, seen.shards_done, seen.shards) == (0, total, 0, 2)
    half = len(plan.parts) // 2
    seen = snapshot_of(reducing(plan, half, 1), {1: 1000})
    assert (seen.done, seen.shards_done) == (total * half // len(plan.parts) + 1000, 1)
    assert snapshot_of(reducing(plan, len(plan.parts), 2), {1: 1000}).done == total


def test_collection_shows_countdown_and_hint():
    step = Step(
        RoundPhase.COLLECTING,
        message="received 8 of 10 updates",
        counts=Counts(accepted=8),
        until=1e9,
    )
    seen = snapshot_of(step, {})
    assert seen.line.startswith("received 8 of 10 updates")
    assert countdown(seen.until, 1e9 - 35) == "35 s left · "
    assert countdown(seen.until, 1e9 + 1) == "0 s left · "
    assert countdown(None, 1e9) == ""
    assert "--no-wait" in seen.line
    assert (seen.done, seen.total) == (0, 0)


def test_series_does_not_suggest_no_wait():
    step = Step(RoundPhase.COLLECTING, message="received 8 of 10 updates")
    assert snapshot_of(step, {}, in_series=True).line == "received 8 of 10 updates (Ctrl-C to stop)"


class RecordingView:
    def __init__(self):
        self.notes, self.shown = [], []

    def note(self, text):
        self.notes.append(text)

    def show(self, shown):
        self.shown.append(shown)


def test_reads_count_until_invocation_ends(plan):
    view = RecordingView()
    display = Display(view)
    display.read(0, 5)  # Nothing is shown before the first reconciliation.
    assert view.shown == []
    display.watch(reducing(plan, 0), Calls(running=frozenset({0, 1})))
    display.read(0, 2000)
    display.read(1, 3000)
    assert view.shown[-1].done == 5000
    display.watch(reducing(plan, 0), Calls(running=frozenset({1})))
    assert view.shown[-1].done == 3000


def test_exclusion_is_reported_once(plan):
    view = RecordingView()
    display = Display(view)
    following = next_plan(
        plan,
        spec(function_memoryMiB=128),
        [ExcludedUpdate("3.npy", "e", "was overwritten")],
        SMALL,
    )
    for _ in range(2):
        display.watch(reducing(following, 0), Calls())
    (note,) = view.notes
    assert note.endswith("3.npy: it was overwritten")
    assert view.shown[-1].total == 4 * 65_536


def test_long_rejection_list_is_truncated():
    rejected = [{"key": str(i), "reason": "bad"} for i in range(50)]
    result = {
        "succeeded": False, "reason": "QuorumNotMet", "message": "", "bytes_read": 0, "seconds": 1.0,
        "output": {"bucket": "b", "key": "k", "bytes": None}, "max_reducer_rss_bytes": 0, "shards": {"total": 0},
        "updates": {"participants": 0, "found": 50, "rejected": rejected, "excluded": [], "surplus": []},
    }  # fmt: skip
    rows = list(summary(result, {}, 128))
    assert ("rejected", "50") in rows
    assert ("", "and 30 more") in rows
    assert len(rows) == 25
