"""Helpers for whole-round tests: real safetensors updates, a spec and reference results."""

import asyncio
import json
from dataclasses import asdict, replace

import numpy as np
import safetensors.numpy

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.execution.retries import Pauses
from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._coordinator.rounds.wait_policy import SINGLE_ROUND, WaitPolicy
from gradsharding._tools.verification import reference
from gradsharding.api.spec import parse_round

OUTPUT = "round/model.safetensors"
PREFIX = "round/updates/"
SMALL = Tuning(min_part=4096)
"""Splits a model of a few kilobytes into several parts and shards."""

MANY_PARTS = Tuning(min_part=4096, sizing=Sizing(4096, 1 << 20, 4))
"""The smallest allowed parts, so that a shard has several."""


def every_cut(exhaustive=False):
    """Yield (name, spec changes, tuning) for partitionings that must not affect a result.

    Every shard count and both memory sizes occur; ``exhaustive`` yields every combination. Each
    has its own part and range size, so that a model of about 100 kB has several parts.
    """
    memories = ((128, 32_768, 2), (512, 65_536, 4))
    for number, shards in enumerate((1, 2, 5, 8)):
        for memory, range_bytes, prefetch in memories if exhaustive else [memories[number % 2]]:
            changes = {"function_shards": shards, "function_memoryMiB": memory}
            part_bytes = 20_000 * shards + 100 * memory
            tuning = Tuning(min_part=4096, sizing=Sizing(part_bytes, range_bytes, prefetch))
            yield f"{shards}-{memory}", changes, tuning


SOON = Timing(ask_again=0.001)
"""Polls for a completed upload without delay."""

NO_PAUSES = Pauses(first=0.0, longest=0.0, retry_after_parking=0.0, batch_results=0.0)
"""Retries without delay, and reconciles after every invocation."""

AT_ONCE = replace(NO_PAUSES, batch_results=60.0)
"""Reconciles once after all invocations, so that request counts do not depend on timing."""


def manifest(**changes):
    """A round's manifest; ``updates_minCount=3`` sets spec.updates.minCount."""
    document = {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationRound",
        "metadata": {"name": "test"},
        "spec": {
            "store": {"endpoint": "http://store.test:9000"},
            "updates": {
                "bucket": "federation",
                "prefix": PREFIX,
                "minCount": 2,
                "deadlineSeconds": 60,
            },
            "aggregation": {},
            "output": {"bucket": "federation", "key": OUTPUT},
            "function": {"memoryMiB": 128, "shards": 2, "maxConcurrency": 1},
        },
    }
    for path, value in changes.items():
        section, _, name = path.partition("_")
        if name:
            document["spec"][section][name] = value
        else:
            document["spec"][section] = value
    return document


def spec(**changes):
    return parse_round(manifest(**changes))


def tensors(seed, elements=3000):
    random = np.random.default_rng(seed)
    return {
        "layer.weight": random.standard_normal((elements // 10, 10), dtype=np.float32),
        "layer.bias": random.standard_normal(10, dtype=np.float32),
        "steps": np.array([7], dtype=np.int64),
    }


def upload(bucket, name, values, examples=10, prefix=PREFIX):
    body = safetensors.numpy.save(values, metadata={"num_examples": str(examples)})
    bucket.put(prefix + name, body)


def checkpoint(values, examples=10, files=3):
    """Serialize tensors as transformers saves a large model: the files, then their index."""
    names = [f"model-{i + 1:05}-of-{files:05}.safetensors" for i in range(files)]
    held = {file: dict(list(values.items())[i::files]) for i, file in enumerate(names)}
    index = {
        "metadata": {"total_size": 1, "num_examples": examples},
        "weight_map": {name: file for file, some in held.items() for name in some},
    }
    saved = {file: safetensors.numpy.save(some, {"format": "pt"}) for file, some in held.items()}
    return saved | {"model.safetensors.index.json": json.dumps(index).encode()}


def upload_checkpoint(bucket, folder, values, examples=10, prefix=PREFIX):
    """Upload one update as three files, and return its key."""
    for name, body in checkpoint(values, examples).items():
        bucket.put(f"{prefix}{folder}/{name}", body)
    return f"{prefix}{folder}/model.safetensors.index.json"


def mean(updates):
    """The plain reference: ``[(tensors, weight), …]`` in key order → tensors."""
    total = float(sum(weight for _, weight in updates))
    out = {}
    for name, first in updates[0][0].items():
        acc = np.float64(updates[0][1]) * first.astype(np.float64)
        for values, weight in updates[1:]:
            acc = acc + np.float64(weight) * values[name].astype(np.float64)
        exact = acc / total
        out[name] = (np.rint(exact) if first.dtype.kind in "iu" else exact).astype(first.dtype)
    return out


def median(updates):
    """The coordinate-wise median of updates in float32: ``[(tensors, weight), …]`` → tensors.

    ``numpy.median`` would turn -0.0 into 0.0 for an odd number of updates.
    """
    weights = [1] * len(updates)

    def one(name):
        return reference.median("F32", [values[name].tobytes() for values, _ in updates], weights)

    return {
        name: np.frombuffer(one(name), "<f4").reshape(first.shape)
        for name, first in updates[0][0].items()
    }


def trimmed_mean(updates, cut=1):
    """Average each element without its ``cut`` smallest and largest values."""
    kept = {
        name: np.sort(np.stack([values[name] for values, _ in updates]).astype(np.float64), axis=0)[
            cut : len(updates) - cut
        ]
        for name in updates[0][0]
    }
    return {
        name: (sum(rows[1:], start=rows[0]) / len(rows)).astype(np.float32)
        for name, rows in kept.items()
    }


def output_tensors(bucket, key=OUTPUT):
    return safetensors.numpy.load(bucket.get(key))


def assert_mean(bucket, updates, key=OUTPUT):
    got, want = output_tensors(bucket, key), mean(updates)
    assert sorted(got) == sorted(want)
    for name, values in want.items():
        assert got[name].tobytes() == values.tobytes(), name


def keys_under(bucket, prefix):
    """List keys, apart from the views that accompany a manifest."""
    keys = {info.key for info in bucket.list(prefix)}
    views = tuple(
        key.removesuffix(".manifest.json") + ".views/"
        for key in keys
        if key.endswith(".manifest.json")
    )
    return sorted(key for key in keys if not (key.startswith(views) and key.endswith(".view")))


def document(bucket, key=OUTPUT + ".manifest.json"):
    return json.loads(bucket.get(key))


class Clock:
    """A clock that advances by ``step`` seconds on every read, so that waits take no time."""

    def __init__(self, now=1_000_000.0, step=0.0):
        self.now, self.step = now, step

    def __call__(self):
        self.now += self.step
        return self.now


def make_round(bucket, uid="uid-1", clock=None, **options):
    clock = clock or Clock()
    changes = options.pop("spec", None) or spec()
    if "tuning" not in options:
        options["tuning"] = Tuning(min_part=bucket.store.min_part)  # what the store takes
    options.setdefault("timing", SOON)
    if "started" not in options:
        options["started"] = clock.now
    waits = {name: options.pop(name) for name in asdict(SINGLE_ROUND) if name in options}
    options = RoundOptions(clock=clock, policy=WaitPolicy(**waits), **options)
    return Round(changes, uid, bucket, bucket, options)


def run(round_, platform, **options):
    """Run a round to its end, without retry delays unless ``pauses`` is given."""
    made = {
        name: options.pop(name) for name in ("sleep", "ca_pem", "noise_secret") if name in options
    }
    driver = RoundDriver(round_, platform, pauses=options.pop("pauses", NO_PAUSES), **made)
    return asyncio.run(driver.run(**options))
