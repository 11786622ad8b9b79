"""Without a base, only the updates that a round uses elect the output's dtypes."""

import json

import numpy as np
import pytest
from support import round_kit as kit
from support.encoded_updates import BF16, encoded_update

from gradsharding._tools.verification.verify import verify

METHODS = pytest.mark.parametrize(
    "aggregation",
    [{}, {"method": "FedMedian"}, {"method": "Krum"}, {"clipping": {"maxNorm": 1000}}],
    ids=["mean", "median", "krum", "clipping"],
)


def update(value, dtype, encoding=None, reverse=False):
    tensors = {
        "a": np.full(300, 0.3, dtype),
        "empty": np.zeros(0, dtype),
        "steps": np.array([4]),
        "w": np.linspace(value / 2, value, 5000).astype(dtype),
        "z": np.full(3, 0.7, "f4"),
    }
    return encoded_update(dict(reversed(tensors.items())) if reverse else tensors, {"w": encoding})


def average(bucket, platform, name, bodies, aggregation=None, max_count=9):
    """Run and verify a round. Return the dtype of ``w``, the data and the excluded updates."""
    for number, body in enumerate(bodies):
        bucket.put(f"{name}/{number}.safetensors", body)
    key = f"{name}.safetensors"
    spec = kit.spec(
        aggregation={"weighting": "Uniform", **(aggregation or {})},
        updates_prefix=f"{name}/",
        updates_content="Deltas",
        updates_minCount=min(3, max_count),
        updates_maxCount=max_count,
        output_key=key,
    )
    round_ = kit.make_round(bucket, name, spec=spec, wait=False, tuning=kit.SMALL)
    finished = kit.run(round_, platform)
    assert finished.succeeded, finished.message
    assert verify(bucket, bucket, key, lambda *_: None).difference is None
    body = bucket.get(key)
    start = 8 + int.from_bytes(body[:8], "little")
    excluded = [row["key"].removeprefix(f"{name}/") for row in finished.document["excluded"]]
    return json.loads(body[8:start])["w"]["dtype"], body[start:], excluded


def test_surplus_updates_do_not_vote(bucket, platform):
    used = [update(1.001, "f4"), update(2, "f4", "int8")]
    _, data, _ = average(bucket, platform, "alone", used, max_count=2)
    bodies = used + [update(1, BF16)] * 3
    assert average(bucket, platform, "all", bodies, max_count=2) == ("F32", data, [])


@METHODS
@pytest.mark.parametrize(
    ("used", "bad", "dtype"),
    [
        ([(1e5, "f4"), (1, "f2"), (2, "f2"), (3, "f4", "int4", True)], "f2", "F32"),
        ([(1, "f4", "bf16"), (2, BF16), (3, "f2", "int8")], "f8", "F32"),
        ([(1, BF16), (2, BF16), (3, "f4", "bf16")], "f4", "BF16"),
    ],
    ids=["widens", "narrows", "gains a majority"],
)
def test_excluded_update_does_not_vote(bucket, platform, aggregation, used, bad, dtype):
    bodies = [update(*one) for one in used]
    _, data, _ = average(bucket, platform, "alone", bodies, aggregation)
    result = average(bucket, platform, "all", [*bodies, update(np.nan, bad)], aggregation)
    assert result == (dtype, data, [f"{len(used)}.safetensors"])


@METHODS
def test_overflow_of_a_newly_elected_dtype_is_excluded(bucket, platform, aggregation):
    used = [update(value, "f2") for value in (1, 2, 3)]
    _, data, _ = average(bucket, platform, "alone", used, aggregation)
    bodies = [*used, update(1e5, "f4"), *[update(np.nan, "f4")] * 2]
    excluded = [f"{number}.safetensors" for number in (4, 5, 3)]
    assert average(bucket, platform, "all", bodies, aggregation) == ("F16", data, excluded)
