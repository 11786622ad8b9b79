"""Run capped reducers on both ends of the largest models, on a store that generates their bytes."""

import asyncio
import json
import subprocess
import sys
from dataclasses import replace

import pytest
from support import thousand_sites
from support.generating_store import Workload, generating_bucket
from support.real_models import kimi_k2, llama_70b, llama_405b
from support.sweeps import soak

from gradsharding._coordinator.execution.functions import function_spec, with_disk
from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding.api.spec import parse_round
from gradsharding_reducer.task import Outcome

MEMORY_MIB = 128
TIMEOUT_SECONDS = 900
ONE_PART_SECONDS = 1.0
"""A reducer always attempts its first part, and then stops if this budget is spent."""


@pytest.mark.parametrize(
    ("model", "method", "sites"),
    [(llama_405b, "FedAvg", 20), (kimi_k2, "FedAdam", 3), soak(kimi_k2, "FedAdam", 20)],
)
def test_first_and_last_parts_match_numpy_in_predicted_memory(model, method, sites):
    workload = Workload(model(), sites, method)
    with generating_bucket(workload) as (store, bucket):
        round_ = new_round(workload, bucket)
        plan = plan_of(round_)
        first, last = asyncio.run(reduce_both_ends(round_, plan))

    assert (first.outcome, last.outcome) == (Outcome.PARTIAL, Outcome.DONE)
    assert store.faults == []
    for key in output_keys(plan, plan.parts[0]):
        part = store.parts(key, plan.uploads[key])[1].compared
        assert part.header
        assert workload.outputs[key].fault_at(part, 0) is None
    for key in output_keys(plan, plan.parts[-1]):
        expected = workload.outputs[key]
        *_, uploaded = store.parts(key, plan.uploads[key]).values()
        part = uploaded.compared
        assert expected.fault_at(part, len(expected.data) - part.data_bytes) is None

    footprint = plan.tasks.footprint(plan.task_bytes)
    predicted = footprint.predict_peak(plan.sizing, width=plan.tasks.width)
    assert plan.sizing.has_parts_in_files
    assert predicted <= memory.usable(MEMORY_MIB)
    # The prediction includes pages on their way to the disk, which are not resident in the process.
    for result in (first, last):
        assert 0.7 * predicted <= result.peak_rss_bytes <= predicted


@pytest.mark.soak
def test_largest_parts_in_memory_fit_the_cap():
    """The planner leaves this round under 2 MiB, which a list of its shard's blocks would exceed."""
    workload = Workload(llama_70b(), 2, "FedAdam")
    with generating_bucket(workload) as (store, bucket):
        round_ = new_round(workload, bucket)
        plan = plan_of(round_)
        first, last = asyncio.run(reduce_both_ends(round_, plan))
    assert not plan.sizing.has_parts_in_files
    assert (first.outcome, last.outcome, store.faults) == (Outcome.PARTIAL, Outcome.DONE, [])
    assert first.peak_rss_bytes <= 1.05 * memory.usable(MEMORY_MIB)


@pytest.mark.soak
def test_thousand_sites_with_a_session_token(tmp_path, monkeypatch):
    # The usual period would take 4 GB for this many sites.
    monkeypatch.setattr("harness.generating.workload.PERIOD", 50_021)
    workload = Workload(llama_70b(), 1000)
    file = tmp_path / "round.json"
    with generating_bucket(workload) as (store, bucket):
        function = {"memoryMiB": MEMORY_MIB, "timeoutSeconds": TIMEOUT_SECONDS}
        resource = workload.resource({"endpoint": bucket.origin}, bucket.name, **function)
        file.write_text(json.dumps(resource))
        command = [sys.executable, "-P", thousand_sites.__file__, str(file)]
        report = json.loads(subprocess.check_output(command))
    print(report)

    assert report["participants"] == 1000
    assert (report["outcomes"], store.faults) == ([Outcome.PARTIAL, Outcome.DONE], [])
    (first_key, first_upload), (last_key, last_upload) = report["uploads"]
    first = store.parts(first_key, first_upload)[1].compared
    assert workload.outputs[first_key].fault_at(first, 0) is None
    *_, last = (part.compared for part in store.parts(last_key, last_upload).values())
    expected = workload.outputs[last_key]
    assert expected.fault_at(last, len(expected.data) - last.data_bytes) is None
    assert report["reducer_mib"] < MEMORY_MIB
    assert report["coordinator_mib"] < 256


def new_round(workload, bucket):
    resource = workload.resource(
        {"endpoint": bucket.origin},
        bucket.name,
        memoryMiB=MEMORY_MIB,
        timeoutSeconds=TIMEOUT_SECONDS,
    )
    options = RoundOptions(started=0.0, wait=False)
    return Round(parse_round(resource), "uid", bucket, bucket, options)


def plan_of(round_):
    while (step := round_.reconcile(Calls())).plan is None:
        assert step.finished is None, step.finished
    return step.plan


async def reduce_both_ends(round_, plan):
    """Return the results of the model's first part and of its last."""
    context = round_.context
    bucket = context.output
    build = TaskBuilder(context.keys, bucket, bucket, TIMEOUT_SECONDS, startup_seconds=0.0)
    # The task is that of the whole shard, so that anything which grows with a shard shows.
    first = build(plan, 0, plan.shard_parts(0), plan.sizing)
    first = replace(first, budget_seconds=ONE_PART_SECONDS)
    last = build(plan, len(plan.shards) - 1, plan.parts[-1:], plan.sizing)
    function = function_spec(context.spec, bucket, bucket, None, shards=1)
    platform = LocalPlatform()
    await platform.prepare(with_disk(function, plan))
    try:
        return [await platform.invoke(task, 1) for task in (first, last)]
    finally:
        await platform.release()


def output_keys(plan, part):
    """Return the keys of the objects that have this part: a file of the model, and any state."""
    return [plan.model_file(part.number).key, *(vector.key for vector in plan.vectors)]
