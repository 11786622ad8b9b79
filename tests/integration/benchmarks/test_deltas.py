"""Run compressed rounds on the generated inputs, and check that a wrong bit would be noticed."""

import pytest
from baselines.ours import GradsSharding
from harness.deltas import BASE_KEY, PREVIOUS, RESIDUAL_NAME, Deltas, state_prefix
from harness.layouts import Layout
from harness.updates import Workload

pytestmark = [pytest.mark.server, pytest.mark.xdist_group("benchmarks")]

# One tensor ends in a padded block, one is too small to encode, and one outlasts the period.
LAYOUT = Layout("mixed", (("padded", (5000,)), ("bias", (10,)), ("long", (4200, 256))))


@pytest.mark.parametrize("encoding", ["int8", "int1"])
def test_outputs_of_a_compressed_round_are_checked_bit_for_bit(backend, encoding):
    work = Workload(LAYOUT, 2, prefix=encoding)
    deltas = Deltas(work, encoding)
    bucket = backend.bucket()
    deltas.upload_updates(bucket)
    bucket.delete([BASE_KEY])  # The other encoding may have left it.
    deltas.upload_base(bucket)
    bucket.put(PREVIOUS + RESIDUAL_NAME, bucket.get(BASE_KEY))

    (output,) = GradsSharding(1, encoding=encoding).run(backend, work, 256).outputs
    assert deltas.wrong_outputs(bucket, output) == []

    keys = {"model": output, "patch": f"{output}.patch"}
    if encoding == "int8":
        keys["residual"] = state_prefix(output) + RESIDUAL_NAME
    for key in keys.values():
        body = bytearray(bucket.get(key))
        body[-4] ^= 1
        bucket.put(key, bytes(body))
    assert deltas.wrong_outputs(bucket, output) == list(keys)
