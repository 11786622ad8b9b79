"""Helpers for rounds of a user's own function: its file, the updates and the spec."""

import json
import textwrap
from pathlib import Path

import numpy as np
from support.encoded_updates import DELTAS, encoded_update
from support.round_kit import PREFIX, spec

EXAMPLES = Path(__file__).parents[2] / "examples" / "custom_methods"
BASE = "models/0.safetensors"
STATE = "state/1/"
TRAINED = ("layer.weight", "head.weight")
"""The tensors that a function sees. The others are an integer and a statistic."""

EVERYTHING = """
    def method(deltas, shares, sites, metrics, base, round, state, gram, *, decay=0.5):
        trust = shares * metrics["steps"] / np.sqrt(np.diag(gram)) * [len(name) for name in sites]
        state[0] = decay * state[0] + trust @ deltas / trust.sum()
        state[1] += (gram @ deltas).max(axis=0)
        return state[0] / round - 0.01 * base + 1e-3 * state[1]
"""


def write_method(folder, source):
    """Write ``method.py``, whose first line imports NumPy, and whose second starts the source."""
    path = folder / "method.py"
    path.write_text("import numpy as np\n" + textwrap.dedent(source).lstrip("\n"))
    return path


def model(seed, scale=1.0, rows=301):
    random = np.random.default_rng(seed)
    return {
        "head.weight": random.standard_normal(77) * scale,
        "count": np.array([10 * seed], np.int64),
        "layer.weight": (random.standard_normal((rows, 100)) * scale).astype("f4"),
        "norm.running_var": (random.random(16) * 50).astype("f4"),
    }


def site_metrics(number):
    return {"steps": 3.0 + 5 * number, "loss": 2.0 / (1 + number)}


def put_update(bucket, number, tensors, *, deltas=True, encoding=None, metrics=None):
    """Upload the update of ``site-NUMBER``, whose weight is ``NUMBER + 1``."""
    metadata = {
        "num_examples": str(number + 1),
        "gradsharding.metrics": json.dumps(site_metrics(number) if metrics is None else metrics),
        **(DELTAS if deltas else {}),
    }
    body = encoded_update(tensors, {"layer.weight": encoding}, metadata)
    bucket.put(f"{PREFIX}site-{number}.safetensors", body)


def fill(bucket, sites=5, rows=301, **options):
    """Upload a base and the sites' updates, and return the updates."""
    bucket.put(BASE, encoded_update(model(0, rows=rows), metadata={}))
    updates = [model(number + 1, 0.01 * (number + 1), rows) for number in range(sites)]
    for number, tensors in enumerate(updates):
        put_update(bucket, number, tensors, **options)
    return updates


def flat(tensors):
    return np.concatenate([tensors[name].astype("f8").ravel() for name in TRAINED])


def custom_spec(function, aggregation=(), **changes):
    """Return a round of a ``CustomFunction`` over deltas."""
    defaults = {"updates_content": "Deltas", "updates_maxCount": 256, "function_memoryMiB": 256}
    if "state" in function.needs or "output_patch" in changes:
        defaults["output_statePrefix"] = STATE
    own = {"method": "Custom", "custom": function.to_document(), "base": {"key": BASE}}
    return spec(aggregation=own | dict(aggregation), **defaults | changes)
