"""A model with statistics and quantized layers, and helpers that run rounds on it."""

from dataclasses import replace

import numpy as np
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.round_kit import make_round, run, spec, upload

from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding_reducer.methods import built_in
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import ReduceTask

BASE = "base.safetensors"
SECRET = b"sixteen and more characters"
CLIENTS = 7
FLOAT_METHODS = [name for name, method in built_in().items() if method.takes("F32")]
OPTIMIZERS = [name for name, method in built_in().items() if method.steps]
PARAMETERS = {
    "MultiKrum": {"keep": 3},
    "FedAvgM": {"serverLearningRate": 0.7, "serverMomentum": 0.9, "nesterov": True},
}
CLIPPING = {"clipping": {"maxNorm": 5.0}}
NOISE = CLIPPING | {"noise": {"multiplier": 0.5, "secretName": "noise"}}

STATISTICS = ("b.running_mean", "b.running_var", "h.running_var")
QUANTIZED = ("c.qweight", "c.scales", "e.weight", "e.weight.absmax", "e.weight.quant_map")

CUTS = (
    (1, Sizing(1 << 20, 1 << 20, 4)),
    (2, Sizing(26_000, 20_000, 1)),
    (3, Sizing(38_000, 16_384, 2, is_streamed=True)),
)
"""Shard counts and sizings: one block for everything, short ranges, and streamed reads."""


def model(seed):
    """Return about 100 kB of tensors. Saved by dtype and name, their roles alternate."""
    own, shared = np.random.default_rng(seed), np.random.default_rng(1000)
    return {
        "a.weight": own.standard_normal(5001, np.float32),
        "b.running_mean": own.standard_normal(3001, np.float32),
        "b.running_var": np.full(301, 0.02, np.float32),
        "b.steps": np.array([7 + seed]),
        "b.weight": own.standard_normal(301, np.float32),
        "c.qweight": shared.integers(-(2**31), 2**31, 3001, np.int32),
        "c.scales": shared.standard_normal(33).astype(np.float16),
        "e.weight": np.full((30_001, 1), 0x77, np.uint8),
        "e.weight.absmax": shared.standard_normal(501, np.float32),
        "e.weight.quant_map": shared.standard_normal(16, np.float32),
        "f.weight": own.standard_normal(5001, np.float32),
        "g.weight": own.standard_normal(2001).astype(np.float16),
        "h.running_var": own.random(101).astype(np.float16),
    }


def fill(bucket, updates=None):
    """Upload the updates and a base whose ``b.running_var`` is 0.05. Return both."""
    updates = updates or [model(seed) for seed in range(CLIENTS)]
    for i, values in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values)
    base = model(100) | {"b.running_var": np.full(301, 0.05, np.float32)}
    bucket.put(BASE, safetensors.numpy.save(base))
    return base, updates


def round_spec(key, method="FedAvg", aggregation=(), content="Weights", **changes):
    """Build the spec of a round whose outputs begin with ``key``, with a base if it needs one."""
    own = {"method": method, "weighting": "Uniform", **PARAMETERS.get(method, {})}
    own |= dict(aggregation)
    if method in OPTIMIZERS or ("clipping" in own and content == "Weights"):
        own.setdefault("base", {"key": BASE})
    if method in OPTIMIZERS:
        changes["output_statePrefix"] = f"{key}/"
    defaults = {"output_key": f"{key}.safetensors", "updates_minCount": 3, "updates_maxCount": 9}
    return spec(aggregation=own, updates_content=content, **(defaults | changes))


def run_round(bucket, key, *arguments, cut=CUTS[0], platform=None, **changes):
    """Run ``round_spec(key, *arguments, **changes)`` with one of ``CUTS``."""
    shards, sizing = cut
    wanted = round_spec(key, *arguments, function_shards=shards, **changes)
    tuning = Tuning(min_part=4096, sizing=sizing)
    round_ = make_round(bucket, key, spec=wanted, tuning=tuning, wait=False)
    return run(round_, platform or InlinePlatform(bucket.origin), noise_secret=SECRET)


def aggregate(bucket, key, *arguments, **changes):
    """Run a round that must succeed, and return its model."""
    finished = run_round(bucket, key, *arguments, **changes)
    assert finished.succeeded, finished.message
    return load(bucket, key)


def one_part_per_call(bucket):
    """Return a platform whose invocations parse their task and finish only its first part."""

    def first_part(task, _number):
        server = task.server and replace(
            task.server,
            outputs=tuple(replace(one, parts=one.parts[:1]) for one in task.server.outputs),
        )
        short = replace(ReduceTask.from_json(task.to_json()), parts=task.parts[:1], server=server)
        return reduce(short, AllowedOrigins((bucket.origin,)))

    return InlinePlatform(bucket.origin, first_part)


def load(bucket, key):
    return safetensors.numpy.load(bucket.get(f"{key}.safetensors"))


def bits(tensors, names=None):
    return {name: tensors[name].tobytes() for name in names or tensors}
