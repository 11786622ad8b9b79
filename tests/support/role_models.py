"""A small model with normalization statistics and a quantized layer, and rounds that use it."""

import numpy as np
from support.round_kit import SMALL, make_round, run, spec, upload

BASE = "models/0.safetensors"
SECRET = b"sixteen and more characters"
STATISTICS = ["bn.running_mean", "bn.running_var"]
QUANTIZED = ["proj.qweight", "proj.scales"]
CLIPPING = {"clipping": {"maxNorm": 1.5}}
NOISE = CLIPPING | {"weighting": "Uniform", "noise": {"multiplier": 0.5}}


def model(seed, deltas=False, packed=True):
    """Return the base (seed 0) or a client's update. Later clients are farther from the base."""
    shared, own = np.random.default_rng(0), np.random.default_rng(seed)

    def trained(count):
        start = shared.uniform(0.5, 1.5, count) * (not deltas)
        return (start + own.standard_normal(count) * 0.008 * seed).astype(np.float32)

    # No size is a multiple of a tile or a block, and weights surround the other tensors.
    values = {
        "bn.bias": trained(4200),
        "bn.num_batches_tracked": np.array(100 + seed),
        "bn.running_mean": trained(130),
        "bn.running_var": trained(130),
        "bn.weight": trained(130),
        "tail.weight": trained(700),
    }
    if packed:
        values["proj.qweight"] = shared.integers(-(2**31), 2**31, (8, 16), np.int32)
        values["proj.scales"] = shared.random((1, 16), np.float32)
    return values


def fill(bucket, deltas=False, packed=True, clients=7):
    upload(bucket, BASE, model(0, packed=packed), prefix="")
    for seed in range(1, clients + 1):
        upload(bucket, f"{seed}.safetensors", model(seed, deltas, packed), 10 + seed)


def changes(method="FedAvg", deltas=False, **aggregation):
    """Return the arguments for ``spec`` or ``manifest``, with a base if the round needs one."""
    stepped = method in ("FedAvgM", "FedAdam")
    if stepped or ("clipping" in aggregation and not deltas):
        aggregation["base"] = {"key": BASE}
    return {
        "aggregation": {"method": method} | aggregation,
        "updates_content": "Deltas" if deltas else "Weights",
        "updates_minCount": 7,
        "updates_maxCount": 7,
        **({"output_statePrefix": "state/1/"} if stepped else {}),
    }


def aggregate(bucket, platform, **fields):
    """Run a round that must succeed, and return its manifest."""
    round_ = make_round(bucket, spec=spec(**fields), tuning=SMALL, wait=False)
    finished = run(round_, platform, noise_secret=SECRET)
    assert finished.succeeded, finished.message
    return finished.document
