"""A thousand sites fit functions of 128 MiB, with a large model and long URLs."""

from dataclasses import replace

import pytest
from support import real_models
from support.real_plans import LAMBDA, assert_valid_parts, clients, planned, real_model
from support.round_kit import OUTPUT

from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import ExcludedUpdate, UpdateObject
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import next_plan
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import Extent, StoredIndex

TOKEN = "t" * 1200
WITH_TOKEN = Tuning(signature_bytes=330 + len(TOKEN))
CAUTIOUS = replace(WITH_TOKEN, is_cautious=True)
FUNCTION = {"memoryMiB": 128, "timeoutSeconds": 900}


def folders_of_70b(sites, encoding=None):
    """Return the layout, and updates that have the checkpoint's 30 files."""
    model = real_models.llama_70b()
    layout = TensorLayout.of((name, "BF16", shape) for name, shape in model.layout.tensors)
    [update] = clients(layout, 1, encoding)
    extents = []
    end = stored_start = 0
    for number, header in enumerate(model.files.values()):
        start, end = end, end + real_models.data_bytes(header)
        stored_end = end
        if encoding:
            *_, last = StoredIndex(update.spans).overlapping(start, end)
            stored_end = last.stored_end
        extents.append(Extent(stored_start, stored_end - stored_start, number, 8))
        stored_start = stored_end
    assert len(extents) == 30

    def folder(site):
        files = tuple(UpdateObject(f"u/{site}/{file}", "e" * 32, None) for file in model.files)
        return replace(update, key=f"u/{site}/index", extents=tuple(extents), files=files)

    return layout, [folder(f"site-{number:04}") for number in range(sites)]


def signed_task(plan, shard):
    """Build a task with real signatures. The store is never contacted."""
    keys = static("A" * 20, "s" * 40, TOKEN)
    bucket = S3Bucket.connect("http://store.test:9000", "federation", "us-east-1", keys)
    plan = plan.with_uploads(dict.fromkeys(plan.uploads, "upload"))
    build = TaskBuilder(Keys(OUTPUT, "uid"), bucket, bucket, 900, 5.0)
    return build(plan, shard, plan.shard_parts(shard), plan.sizing)


@pytest.mark.parametrize(
    ("method", "patch"), [("FedAvg", None), ("FedAdam", None), ("FedAvg", "Int1")]
)
def test_70b_in_30_files_fits_128_mib(method, patch):
    layout, updates = folders_of_70b(1000, patch and patch.lower())
    _, [plan] = planned(layout, updates, patch, {"method": method}, WITH_TOKEN, **FUNCTION)
    assert_valid_parts(plan, memory.MIN_PART)
    assert plan.sizing.omits_unread_files
    assert not plan.sizing.assumes_kernels
    restored = Plan.from_json(plan.to_json())
    assert restored.fitted(128) == plan.sizing

    bound = plan.tasks.at_most(len(plan.shards), WITH_TOKEN)
    peak = plan.tasks.footprint(bound.memory_bytes).predict_peak(plan.sizing)
    assert peak <= memory.usable(128)
    task = signed_task(plan, 1)
    assert 1000 <= sum(len(source.objects) for source in task.sources) <= bound.urls
    assert len(task.to_json()) <= bound.json_bytes


def test_revision_without_a_dropped_update_still_counts_the_token():
    layout, updates = folders_of_70b(1000)
    spec, [first] = planned(layout, updates, tuning=WITH_TOKEN, **FUNCTION)
    dropped = ExcludedUpdate(updates[0].key, None, "was removed during the round")
    second = next_plan(Plan.from_json(first.to_json()), spec, [dropped])
    bound = second.tasks.at_most(len(second.shards), WITH_TOKEN)
    peak = second.tasks.footprint(bound.memory_bytes).predict_peak(second.sizing)
    assert peak <= memory.usable(128)


def test_round_that_fits_with_every_file_keeps_its_plan():
    layout, updates = folders_of_70b(20)
    plans = [
        planned(layout, updates, tuning=tuning, **FUNCTION)[1][0]
        for tuning in (WITH_TOKEN, CAUTIOUS)
    ]
    assert plans[0].digest == plans[1].digest
    assert b"omits_unread_files" not in plans[0].to_json()


def test_too_few_shards_for_the_files_get_advice_that_works():
    layout, updates = folders_of_70b(1000)
    function = {"memoryMiB": 256, "timeoutSeconds": 900}
    with pytest.raises(RoundFailed) as raised:
        planned(layout, updates, tuning=WITH_TOKEN, shards=1, **function)
    assert raised.value.reason is Reason.TASK_TOO_LARGE
    shards = int(raised.value.message.split("spec.function.shards to ")[1].split()[0])
    _, [plan] = planned(layout, updates, tuning=WITH_TOKEN, shards=shards, **function)
    assert len(plan.shards) == shards


@pytest.mark.parametrize(
    ("sites", "function", "assumes_kernels"),
    [
        (900, {"timeoutSeconds": 900}, False),
        (4000, {"timeoutSeconds": 900}, True),
        (20, LAMBDA, False),
        (200, LAMBDA, True),
    ],
)
def test_int1_assumes_kernels_only_where_it_must(sites, function, assumes_kernels):
    layout = real_model("GPT-2", "F32")
    _, [plan] = planned(layout, clients(layout, sites, "int1"), "Int1", **function)
    assert Plan.from_json(plan.to_json()).fitted(256).assumes_kernels == assumes_kernels


@pytest.mark.parametrize(("encoding", "patch"), [(None, None), ("int1", "Int1")])
def test_kernels_do_not_shorten_the_transfer(encoding, patch):
    layout = real_model("GPT-2", "F32")
    with pytest.raises(RoundFailed) as raised:
        planned(layout, clients(layout, 4500, encoding), patch, timeoutSeconds=900)
    assert raised.value.reason is Reason.TIMEOUT_TOO_SHORT
