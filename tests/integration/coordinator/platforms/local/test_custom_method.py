"""A user's function in real reducer processes, under each kind of memory cap."""

import numpy as np
import pytest
from support.custom_rounds import custom_spec, fill, flat, model, write_method
from support.round_fixtures import bucket, store
from support.round_kit import make_round, output_tensors, run

from gradsharding._coordinator.platforms.local.capped import RLIMIT_KIND
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.platforms.local.pool import REDUCER
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding.errors.reason import Reason

__all__ = ["bucket", "store"]


def finish(bucket, path, **options):
    platform = LocalPlatform(**options)
    platform.method_file, function = declare(path, {})
    wanted = custom_spec(function, function_memoryMiB=128, function_shards=1)
    return run(make_round(bucket, wait=False, spec=wanted), platform)


@pytest.mark.parametrize("options", [{}, {"caps": [RLIMIT_KIND]}, {"command": REDUCER}])
def test_function_may_print_and_use_blas_and_twenty_arrays(bucket, tmp_path, options):
    source = """
        import os, sys
        print("ready")

        def method(deltas):
            print("accepted", flush=True)
            print("{", end="", file=sys.stderr)
            os.write(1, b"{}\\n")
            copies = [np.eye(len(deltas)) @ deltas for _ in range(20)]
            return copies[-1][0]
    """
    updates = fill(bucket, sites=16)

    finished = finish(bucket, write_method(tmp_path, source), **options)

    assert finished.succeeded, finished.message
    expected = flat(model(0)) + flat(updates[0])
    np.testing.assert_allclose(flat(output_tensors(bucket)), expected, rtol=1e-7)


@pytest.mark.parametrize("fails", [False, True])
def test_round_of_several_shards_relays_one_call_of_bounded_output(bucket, tmp_path, fails):
    source = f"""
        def method(deltas):
            print(len(deltas), "é" * 100_000)
            assert not {fails}
            return deltas[0]
    """
    fill(bucket, sites=2, rows=30_000)
    lines = []
    platform = LocalPlatform()
    platform.on_printed = lines.append
    platform.method_file, function = declare(write_method(tmp_path, source), {})
    wanted = custom_spec(function, function_shards=2)

    finished = run(make_round(bucket, wait=False, spec=wanted), platform)

    assert finished.succeeded != fails
    _heading, printed, _cut = lines
    assert printed == "method: 2 " + "é" * 3998


def test_untouched_buffer_of_blas_does_not_count_toward_the_cap(bucket, tmp_path):
    source = """
        BALLAST = np.ones(9_000_000)

        def method(deltas, shares):
            return shares @ deltas
    """
    fill(bucket)
    finished = finish(bucket, write_method(tmp_path, source), caps=[RLIMIT_KIND])
    assert finished.succeeded, finished.message


@pytest.mark.parametrize("caps", [None, [RLIMIT_KIND]])
def test_greedy_function_is_named(bucket, tmp_path, caps):
    source = """
        def method(deltas):
            return deltas[0] * np.ones(40_000_000 if len(deltas) == 5 else 1)[0]
    """
    fill(bucket)

    failed = finish(bucket, write_method(tmp_path, source), caps=caps)

    assert failed.reason is Reason.CUSTOM_METHOD_FAILED
    assert "method in method.py ran out of memory" in failed.message
