"""A user's own function on Knative, from a file in the reducer's image.

The bits are equal only if this machine and the nodes have the same NumPy and kind of CPU.
"""

import json
import subprocess
import sys

import pytest
import safetensors.numpy
from e2e.conftest import environment
from support.custom_rounds import EXAMPLES
from support.e2e.federation import tensors
from support.e2e.series import Series

from gradsharding._tools.custom_methods.method_file import declare

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300), pytest.mark.xdist_group("custom")]

IN_IMAGE = EXAMPLES / "geometric_median.py"
NOT_IN_IMAGE = EXAMPLES / "fednova.py"
BASE = "base.safetensors"
MEMORY_MIB = 256
THREE_PARTS = 16
"""A model size in MiB that gives three parts of at least 5 MiB."""


@pytest.fixture(autouse=True)
def _operator(operators):
    operators(REDUCER_IMAGE=environment("E2E_CUSTOM_IMAGE"))


def aggregation_of(file, **parameters):
    return {"method": "Custom", "custom": declare(file, parameters).function.to_document()}


def gradsharding(*arguments):
    command = [sys.executable, "-m", "gradsharding", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_bits_equal_a_local_run_for_any_shard_count(rough_namespace, federation, tmp_path):
    federation.upload(3, THREE_PARTS)
    federation.bucket.put(BASE, safetensors.numpy.save(tensors(THREE_PARTS, 100)))
    aggregation = aggregation_of(IN_IMAGE, iterations=5, smoothing=0.001) | {"base": {"key": BASE}}

    results = []
    for shards in (1, 3):
        name = f"custom-{shards}"
        output = f"{name}.safetensors"
        round_ = federation.manifest(
            name,
            output,
            aggregation=aggregation,
            function_shards=shards,
            function_memoryMiB=MEMORY_MIB,
        )
        rough_namespace.apply(round_)
        rough_namespace.success_of(name)
        assert len(federation.document(output)["plan"]["shards"]) == shards
        results.append(federation.result(output))

    file = tmp_path / "round.yaml"
    file.write_text(json.dumps(round_))
    gradsharding("verify", file, "--method", IN_IMAGE)
    gradsharding("run", file, "--method", IN_IMAGE, "--output-key", "local.safetensors")
    local = federation.result("local.safetensors")
    assert [result == local for result in results] == [True, True]


def test_series_opens_no_round_without_its_file(rough_namespace, federation):
    federation.bucket.put(BASE, safetensors.numpy.save(tensors(2, 0)))
    template = {"aggregation": aggregation_of(NOT_IN_IMAGE), "function_memoryMiB": MEMORY_MIB}
    series = Series(
        rough_namespace, federation, "lacking", template, rounds=1, initialModel={"key": BASE}
    )
    try:
        condition = series.until_reason("CustomMethodUnavailable")

        assert condition["status"] == "Unknown"
        assert NOT_IN_IMAGE.name in condition["message"]
        assert series.rounds() == []
        assert series.pointer() is None
    finally:
        # The operators of later tests would repeat the check, and so start reducers.
        rough_namespace.kubectl("delete", "aggseries", series.name)
