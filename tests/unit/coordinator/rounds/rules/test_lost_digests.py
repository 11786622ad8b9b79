"""A loser replaces the winner's record during a commit, and another process takes the round over."""

import hashlib

import pytest
from support import clipped_rounds, patch_kit, split_rounds
from support.lost_records import faulty, out_of_time, record_body
from support.round_kit import OUTPUT, Clock, document, keys_under, make_round, run, spec

from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding.errors.reason import Reason
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reduce import reduce

FEW_PARTS = Tuning(min_part=4096, sizing=Sizing(20_000, 1 << 20, 4))
ROUNDS = {
    "plain": (split_rounds.fill, spec()),
    "split": (split_rounds.fill, split_rounds.asked()),
    "state": (clipped_rounds.fill, clipped_rounds.clipped("FedAdam")),
    "patch": (patch_kit.fill, patch_kit.patch_spec("FedAvgM", "Int8")),
}


def new_round(bucket, kind):
    clock = Clock(step=5.0)
    return make_round(bucket, wait=False, spec=ROUNDS[kind][1], tuning=FEW_PARTS, clock=clock)


def run_until(bucket, kind, is_reached):
    """Reconcile and invoke until a condition holds. Return the winners' results by record key."""
    ROUNDS[kind][0](bucket)
    round_ = new_round(bucket, kind)
    keys = round_.context.keys
    build = TaskBuilder(keys, bucket, bucket, 60, 5.0)
    winners = {}
    while not is_reached(bucket, keys):
        step = round_.reconcile(Calls(ends=len(winners)))
        assert step.finished is None
        for shard, parts in step.missing.items():
            task = build(step.plan, shard, parts, step.sizing)
            key = keys.record(task.revision, shard, parts[0].number)
            winners[key] = reduce(task, AllowedOrigins((bucket.origin,)))
    return winners


def recorded(bucket, keys):
    """With clipping, these are the records of the measuring pass."""
    return keys_under(bucket, keys.records(1))


def decided(bucket, keys):
    outcomes = [key for key in keys_under(bucket, keys.folder) if key.endswith("/outcome.json")]
    return any(document(bucket, key)["outcome"] == "Complete" for key in outcomes)


def half_completed(bucket, keys):
    return any(map(bucket.stat, [*keys.states, *split_rounds.FILES]))


def completed(bucket, keys):
    return bucket.stat(keys.output)


def replace_records(bucket, winners, loser):
    assert any(loser(winner).parts != winner.parts for winner in winners.values())
    for key, winner in winners.items():
        bucket.put(key, record_body(loser(winner)))


def assert_describes_outputs(bucket, manifest):
    parts = manifest["parts"]
    assert len(parts) == manifest["plan"]["parts"]
    files = manifest.get("files", [{"key": OUTPUT, "parts": [1, len(parts)]}])
    described = {row["key"]: parts[row["parts"][0] - 1 : row["parts"][1]] for row in files}
    for row in filter(None, [manifest.get("patch"), *manifest.get("state", ())]):
        described[row["key"]] = row["parts"]
    for key, rows in described.items():
        rest = bucket.get(key)
        for row in rows:
            assert hashlib.sha256(rest[: row["bytes"]]).hexdigest() == row["sha256"]
            rest = rest[row["bytes"] :]
        assert rest == b""


@pytest.mark.parametrize(
    ("kind", "moment", "loser"),
    [
        *((kind, completed, out_of_time) for kind in ROUNDS),
        *((kind, half_completed, out_of_time) for kind in ("split", "state", "patch")),
        ("state", recorded, out_of_time),
        ("plain", decided, out_of_time),
        ("plain", decided, faulty),
        ("plain", completed, faulty),
    ],
)
@pytest.mark.slow
def test_round_finishes_with_a_whole_manifest(bucket, platform, kind, moment, loser):
    replace_records(bucket, run_until(bucket, kind, moment), loser)
    round_ = new_round(bucket, kind)
    assert run(round_, platform).reason is Reason.SUCCEEDED
    assert_describes_outputs(bucket, document(bucket, round_.context.keys.manifest))
    assert bool(platform.tasks) == (moment is not completed)
    assert keys_under(bucket, round_.context.keys.folder) == []


def test_output_that_is_lost_with_its_record_is_not_published(bucket, platform):
    replace_records(bucket, run_until(bucket, "split", completed), faulty)
    bucket.delete([split_rounds.FILES[0]])
    round_ = new_round(bucket, "split")
    ended = run(round_, platform)
    assert ended.reason is Reason.OUTPUT_EXISTS
    assert split_rounds.FILES[0] in ended.message
    assert bucket.stat(round_.context.keys.manifest) is None
