"""Which rounds are sliced, and what `plan` says about them."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from support.round_kit import spec
from support.sliced_rounds import ON_LAMBDA

from gradsharding._coordinator.planning.estimates.cost import effort
from gradsharding._coordinator.planning.estimates.slicing import choose_slicing, may_slice
from gradsharding._coordinator.planning.estimates.workload import workload
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.planning.outputs.base_model import (
    BaseModelPlan,
    PatchOutput,
    PinnedInput,
    StateVector,
)
from gradsharding._coordinator.planning.planner import plan_before_updates
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.platforms.aws_lambda.prices import RATES
from gradsharding._tools.plans.estimates import estimated
from gradsharding.cli.ui.preview import _slice_rows
from gradsharding_reducer.task import DELTAS, Extent, Method, Span

RESNET = 44_726_568
SMALL = 4_000_000
MEASURED = Path(__file__).parents[5] / "benchmarks/results/micro/many_updates.json"


def planned(size, updates, **function):
    wanted = spec(function=ON_LAMBDA | function)
    layout = TensorLayout.of([("weight", "F32", (size // 4,))])
    return wanted, plan_before_updates(wanted, layout, None, updates)


def estimate_of(size, updates, **function):
    wanted, plan = planned(size, updates, **function)
    return estimated(wanted, [plan])


@pytest.mark.parametrize(
    ("size", "updates", "function", "slices"),
    [
        (RESNET, 200, {"maxConcurrency": 128}, 52),
        (RESNET, 1000, {"maxConcurrency": 1000}, 52),  # more would exceed S3's rate of requests
        (RESNET, 200, {"maxConcurrency": 30}, 26),
        (SMALL, 200, {}, 13),
        (RESNET, 200, {}, None),  # nine shards leave no room
        (RESNET, 20, {"maxConcurrency": 128}, None),  # less than 3 s to gain
        (20_000, 1000, {}, None),  # a slice would wait for as many responses
        (RESNET, 200, {"maxConcurrency": 128, "shards": 128}, None),
    ],
)
def test_number_of_slices(size, updates, function, slices):
    assert estimate_of(size, updates, **function).get("slices") == slices


def test_plan_names_the_setting_that_gives_the_cheaper_round():
    sliced = estimate_of(RESNET, 200, maxConcurrency=128)
    whole = estimate_of(RESNET, 200, maxConcurrency=128, shards=sliced["shards"])
    assert sliced["without_slices"] == {"seconds": whole["seconds"], "usd": whole["usd"]}
    assert 1.3 < sliced["usd"] / whole["usd"] < 1.7
    rows = dict(_slice_rows({"estimate": sliced}))
    assert rows["slices"].startswith("52")
    assert rows["without slices"].endswith("function.shards: 9")


def test_slices_nearly_double_the_bill_of_a_model_of_one_part():
    sliced = estimate_of(SMALL, 200)
    assert 1.7 < sliced["usd"] / sliced["without_slices"]["usd"] < 2.2


@pytest.mark.parametrize(("memory_mib", "connections"), [(128, 8), (256, 8), (512, 11), (1024, 16)])
def test_slice_has_more_connections_with_more_cpu(memory_mib, connections):
    _, plan = planned(RESNET, 200, maxConcurrency=128, memoryMiB=memory_mib)
    work = workload(plan, 900, DEFAULT)
    whole = effort(work, memory_mib, len(plan.shards), 128, RATES)
    assert choose_slicing(work, whole, 128, RATES).sizing.prefetch == connections


@pytest.mark.parametrize(
    ("case", "size", "updates", "function"),
    [
        ("resnet18-200", RESNET, 200, {"maxConcurrency": 128}),
        ("resnet18-200-512", RESNET, 200, {"maxConcurrency": 128, "memoryMiB": 512}),
        ("resnet18-1000", RESNET, 1000, {"maxConcurrency": 128}),
        ("4mb-200", SMALL, 200, {}),
        ("4mb-200-1024", SMALL, 200, {"memoryMiB": 1024}),
    ],
)
def test_estimate_promises_little_more_than_the_functions_deliver(case, size, updates, function):
    (run,) = (run for run in json.loads(MEASURED.read_text()) if run["options"]["part"] == case)
    estimate = estimate_of(size, updates, **function)
    share = estimate["seconds"] / estimate["without_slices"]["seconds"]
    # The measured rounds also read every header, which the estimate assumes done on arrival.
    sliced = run["results"]["sliced"]["function_seconds"]
    whole = run["results"]["whole"]["function_seconds"]
    assert 0.8 * sliced / whole < share < 0.5
    assert estimate["seconds"] == pytest.approx(run["results"]["seconds_from_last_update"], rel=0.3)


def test_only_elementwise_rounds_of_plain_updates_may_be_sliced():
    wanted, plan = planned(SMALL, 3)
    pinned = PinnedInput(UpdateObject("base", ""), (Extent(0, SMALL, 0, 0),))
    base = BaseModelPlan(DELTAS, pinned, ())
    encoded = replace(plan.participants[0], spans=(Span("F32", 0, SMALL, "BF16", 0),))
    refused = {
        "noise": {"max_norm": 1.0, "noise_multiplier": 1.0},
        "clipping": {"max_norm": 1.0},
        "masks": {"secure": object()},
        "state": {"base_model": replace(base, vectors=(StateVector("momentum", None, "key"),))},
        "patch": {"base_model": replace(base, patch=PatchOutput("int8", "key"))},
        "selection": {"method": Method("Krum")},
        "encoding": {"participants": (encoded,)},
    }
    assert may_slice(replace(plan, base_model=base), wanted.function)
    assert not may_slice(plan, spec(function={}).function)
    for name, fields in refused.items():
        assert not may_slice(replace(plan, **fields), wanted.function), name
