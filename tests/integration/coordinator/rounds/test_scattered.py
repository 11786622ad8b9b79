"""Small selected tensors that are close together share requests, as the estimate predicts."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import AT_ONCE, OUTPUT, SMALL, make_round, output_tensors, run, spec, upload
from support.sweeps import crossed

from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._tools.plans.preview import preview
from gradsharding._tools.verification.verify import verify
from gradsharding_reducer.task import MAX_GAP

CLIENTS = 10
LAMBDA = {"platform": "Lambda", "lambda": {"functionName": "gradsharding-reducer"}, "shards": 1}
BASE = {"base": {"key": "base.safetensors"}}
ROUNDS = {
    "no base": {},
    "base": {"method": "FedAvgM", **BASE},
    "measured": {**BASE, "clipping": {"maxNorm": 1.0}},
}


def model(seed, count, gap):
    """Return ``count`` biases of 256 bytes, each followed by a weight of ``gap`` bytes."""
    rng = np.random.default_rng(seed)
    return {
        f"{layer:03}.{name}": rng.standard_normal(size // 4, np.float32)
        for layer in range(count)
        for name, size in (("bias", 256), ("weight", gap))
    }


def aggregate(aggregation, is_streamed, count, gap, only_biases=False, range_bytes=8 << 20):
    """Run and verify a round. Return its requests, and its actual and estimated GETs."""
    seen = Counter()
    tuning = replace(SMALL, sizing=Sizing(8 << 20, range_bytes, 4, is_streamed))
    with MemoryStore(before=lambda op, _: seen.update([op]), min_part=4096) as store:
        bucket, base = store.bucket("federation"), model(CLIENTS, count, gap)
        bucket.put("base.safetensors", safetensors.numpy.save(base))
        for i in range(CLIENTS):
            values = model(i, count, gap)
            sent = {name: values[name] for name in values if "bias" in name or not only_biases}
            upload(bucket, f"{i}.safetensors", sent)
        wanted = spec(
            aggregation=aggregation,
            updates_minCount=CLIENTS,
            updates_maxCount=CLIENTS,
            updates_tensors={"include": ["*.bias"]},
            function=LAMBDA,
            **({"output_statePrefix": "after/"} if "method" in aggregation else {}),
        )
        estimate = preview(wanted, bucket, bucket, tuning=tuning)["estimate"]
        seen.clear()
        round_ = make_round(bucket, spec=wanted, tuning=tuning)
        assert run(round_, InlinePlatform(store.origin), pauses=AT_ONCE).succeeded
        counted = seen.copy()
        if aggregation:
            output = output_tensors(bucket)
            assert all(
                np.array_equal(output[name], base[name]) for name in base if "weight" in name
            )
        assert verify(bucket, bucket, OUTPUT).difference is None
    gets = sum(counted[op] for op in ("get", "stat", "read", "read_first", "http GET"))
    return counted.total(), gets, estimate["gets"] - CLIENTS  # less the clients' downloads


@crossed(name=ROUNDS, is_streamed=[False, True])
def test_200_nearby_tensors_take_under_200_requests(name, is_streamed):
    requests, gets, estimated = aggregate(ROUNDS[name], is_streamed, 200, 16 << 10)
    assert requests < 200
    assert estimated == pytest.approx(gets, abs=3)


@pytest.mark.parametrize("is_streamed", [False, True])
def test_updates_of_only_selected_tensors_in_several_blocks(is_streamed):
    _, gets, estimated = aggregate(ROUNDS["base"], is_streamed, 50, 16 << 10, True, 256 << 10)
    assert estimated == pytest.approx(gets, abs=3)


@crossed(name=["no base", "base"], is_streamed=[False, True])
def test_estimate_counts_distant_tensors(name, is_streamed):
    _, gets, estimated = aggregate(ROUNDS[name], is_streamed, 6, MAX_GAP + 4)
    assert gets > 6 * CLIENTS
    assert estimated == pytest.approx(gets, abs=3)
