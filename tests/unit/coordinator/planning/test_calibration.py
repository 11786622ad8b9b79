"""The coefficients of ``XEON`` follow from the published benchmark results."""

import json
from pathlib import Path

import pytest

from gradsharding._coordinator.planning.estimates.cpu import XEON
from gradsharding._coordinator.planning.sizing import cheapest as cpu
from gradsharding._coordinator.planning.sizing import pace
from gradsharding_reducer.task import QUANTIZATIONS

RESULTS = Path(__file__).parents[4] / "benchmarks" / "results" / "micro"


@pytest.mark.parametrize("name", ["read", "write", "decode", "quantize"])
def test_estimates_assume_the_measured_cpu_times(name):
    runs = json.loads((RESULTS / "cpu_times.json").read_text())
    measured = runs[-1]["results"]["coefficients"][name]
    remedy = f"set XEON's {name} to {measured} in planning/estimates/cpu.py"
    assert getattr(XEON, name) == pytest.approx(measured, rel=0.1), remedy


def test_every_quantization_is_calibrated():
    assert set(XEON.decode) == set(XEON.quantize) == set(QUANTIZATIONS)


def test_timeouts_assume_no_faster_reducer_than_estimates():
    assert max(cpu.CPU_TO_READ, XEON.read) <= pace.CPU_SECONDS
