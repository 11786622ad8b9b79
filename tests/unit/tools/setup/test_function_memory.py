"""The limits that ``init`` and ``simulate`` choose for the functions of an Int1 series."""

from dataclasses import replace

import pytest

from gradsharding._tools.setup.function_memory import choose_function_size, size_if_refused
from gradsharding.api.series import load_series
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.errors import ResourceError

TEMPLATE = SeriesTemplate(
    bucket="models",
    prefix="chat/",
    rounds=1,
    deadline_seconds=60,
    method="FedAvg",
    clients=3,
    min_clients=1,
    name="chat",
    endpoint="http://store:9000",
    region="us-east-1",
    compression="Int1",
    model_name="model.safetensors",
)


def chosen(tensors, **changes):
    template = replace(TEMPLATE, **changes)
    size = choose_function_size(load_series(template.render(), "draft"), tensors)
    text = replace(template, **size._asdict()).render()
    return load_series(text, "series").round(1, None).function


@pytest.mark.parametrize(
    ("dtype", "method", "held_mib"),
    [("F32", "FedAvg", 142), ("BF16", "FedAvg", 71 + 142), ("F32", "FedAdam", 3 * 142)],
)
def test_memory_holds_one_part_of_the_model_and_its_state(dtype, method, held_mib):
    function = chosen([("w", dtype, (1 << 28,))], method=method)
    assert held_mib + 128 < function.memory_mib < held_mib + 384
    assert function.timeout_seconds == 300


def test_many_updates_get_a_longer_timeout():
    assert chosen([("w", "F32", (1 << 26,))], clients=500).timeout_seconds > 300


def test_model_that_no_function_can_hold_is_rejected():
    tensors = [("frozen", "F32", (1 << 35,)), ("head", "F32", (1 << 20,))]
    with pytest.raises(ResourceError, match="--compression"):
        chosen(tensors, exclude=("frozen",))


def if_refused(elements, **changes):
    template = replace(TEMPLATE, **{"compression": None} | changes)
    tensors = [("w", "BF16", (elements,)), ("steps", "I64", ())]
    return size_if_refused(load_series(template.render(), "draft"), tensors)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"method": "FedAdam"},
        {"method": "FedMedian"},
        {"compression": "Int8"},
        {"exclude": ("steps",)},
        {"exclude": ("steps",), "method": "FedAdam"},
    ],
)
@pytest.mark.parametrize("elements", [1, 70 * 10**9])
def test_defaults_that_fit_are_kept(elements, changes):
    assert if_refused(elements, clients=20, **changes) is None


@pytest.mark.parametrize(("sites", "size"), [(500, None), (1000, (256, 600))])
def test_70b_gets_a_timeout_for_its_members(sites, size):
    members = tuple(f"site-{number}" for number in range(sites))
    assert if_refused(70 * 10**9, clients=None, members=members) == size


def test_only_the_sample_must_fit():
    members = tuple(f"site-{number}" for number in range(1000))
    assert if_refused(70 * 10**9, clients=None, members=members, sample=100) is None


def test_defaults_are_kept_if_nothing_fits():
    assert if_refused(70 * 10**9, clients=5000) is None


def test_int1_counts_on_kernels_if_no_timeout_fits_without():
    assert chosen([("w", "F32", (1 << 28,))], clients=2000).timeout_seconds == 600
