"""The cost model's CPU coefficients follow from the published benchmark results."""

import json
from math import comb
from pathlib import Path

import pytest

from gradsharding.planning.estimates.cpu import XEON
from gradsharding.planning.sizing import cheapest as cpu
from gradsharding.planning.sizing import pace
from gradsharding_reducer.task import QUANTIZATIONS

RESULTS = Path(__file__).parents[3] / "benchmarks" / "results" / "micro"


def latest(benchmark, name):
    """Return the options and the result of the latest run that measured ``name``."""
    runs = json.loads((RESULTS / f"{benchmark}.json").read_text())
    run = next(run for run in reversed(runs) if name in run["results"])
    return run["options"], run["results"][name]


def beyond_mean(fold):
    """A fold's CPU seconds per GB read, without those of the mean, which reading includes."""
    found = latest("methods", fold)[1]["F32"]
    return max(0.0, 1 - found["ratio"]) * 1000 / found["mb_per_second"]


def to_compare():
    updates = latest("methods", "Distances")[0]["sources"]
    return beyond_mean("Distances") * updates / comb(updates, 2)


@pytest.mark.parametrize(
    ("name", "per_gb"),
    [
        ("CPU_TO_SORT", lambda: beyond_mean("FedMedian")),
        ("CPU_TO_COMPARE", to_compare),
    ],
)
def test_coefficient_matches_published_result(name, per_gb):
    remedy = f"set {name} = {per_gb():.2g} / 1e9 in planning/sizing/cheapest.py"
    assert getattr(cpu, name) * 1e9 == pytest.approx(per_gb(), rel=0.1), remedy


@pytest.mark.parametrize("name", ["read", "write", "decode", "quantize"])
def test_estimates_assume_the_measured_cpu_times(name):
    measured = latest("cpu_times", "coefficients")[1][name]
    remedy = f"set XEON's {name} to {measured} in planning/estimates/cpu.py"
    assert getattr(XEON, name) == pytest.approx(measured, rel=0.1), remedy


def test_every_quantization_is_calibrated():
    assert set(XEON.decode) == set(XEON.quantize) == set(QUANTIZATIONS)


def test_timeouts_assume_no_faster_reducer_than_estimates():
    assert max(cpu.CPU_TO_READ, XEON.read) <= pace.CPU_SECONDS
