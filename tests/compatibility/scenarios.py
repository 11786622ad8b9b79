"""The rounds and series that a release runs when it is frozen."""

import json
from dataclasses import dataclass, field

import numpy as np
import safetensors.numpy
from compatibility.replay_store import BUCKET

CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "frozen",
    "AWS_SECRET_ACCESS_KEY": "frozen-secret",
    "AWS_REGION": "us-east-1",
    "GRADSHARDING_NOISE_SECRET": "0123456789abcdef" * 4,
}
TWO_PARTS = 3 << 19
"""Elements of a model that is large enough for two shards."""


def update(seed, elements=64, poisoned=False, **metadata):
    """Return a safetensors file whose values repeat, so that it compresses well."""
    values = np.resize(np.arange(1, 17, dtype="<f4") / 7 + np.float32(seed), elements + 4)
    if poisoned:
        values[5] = np.nan
    header = json.dumps(
        {
            "__metadata__": {"num_examples": str(10 + seed), **metadata},
            "bias": {"dtype": "F32", "shape": [4], "data_offsets": [0, 16]},
            "weight": {"dtype": "F32", "shape": [elements], "data_offsets": [16, values.nbytes]},
        }
    ).encode()
    return len(header).to_bytes(8, "little") + header + values.tobytes()


def half_precision_update(seed, **metadata):
    """Return an F16 file whose tensor ends in a partial block."""
    values = (np.arange(5000) % (11 + seed) / 7 - 1).astype("<f2")
    return safetensors.numpy.save({"weight": values}, {"num_examples": "10", **metadata})


def long_half_precision_update(seed, **metadata):
    """Return an F16 file of 10 MiB whose values repeat, so that it compresses well."""
    values = np.resize((np.arange(16) / 7 + seed).astype("<f2"), 5 << 20)
    return safetensors.numpy.save({"weight": values}, {"num_examples": "10", **metadata})


def tensor_data(body):
    return body[8 + int.from_bytes(body[:8], "little") :]


def updates(count, elements=64, prefix="updates/"):
    return {f"{prefix}{n}.safetensors": update(n, elements) for n in range(count)}


def split_update(seed):
    """Return the index and the two files of an update, as Hugging Face lays them out."""
    files = {f"layer{n}": f"model-0000{n}-of-00002.safetensors" for n in (1, 2)}
    objects = {
        file: update(seed)
        .replace(b'"bias"', f'"b{n}.0"'.encode())
        .replace(b"weight", layer.encode())
        for n, (layer, file) in enumerate(files.items(), 1)
    }
    weight_map = files | {f"b{n}.0": file for n, file in enumerate(files.values(), 1)}
    index = {"metadata": {"num_examples": str(10 + seed)}, "weight_map": weight_map}
    objects["model.safetensors.index.json"] = json.dumps(index).encode()
    return {f"updates/{seed}/{name}": body for name, body in objects.items()}


def round_of(min_count, aggregation=None, output="model.safetensors", **more):
    split = {"split": "AsUpdates"} if output.endswith(".index.json") else {}
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationRound",
        "metadata": {"name": "frozen"},
        "spec": {
            "updates": {"bucket": BUCKET, "prefix": "updates/", "minCount": min_count, **more},
            "aggregation": aggregation or {},
            "output": {"bucket": BUCKET, "key": f"out/{output}", **split},
            "function": {"memoryMiB": 256, "shards": 2, "maxConcurrency": 1},
        },
    }


def series_of(rounds):
    template = round_of(2, {"method": "FedAdam"}, "{round}/model.safetensors", maxCount=2)["spec"]
    template["updates"]["prefix"] = "updates/{round}/"
    template["output"]["statePrefix"] = "out/{round}/state/"
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationSeries",
        "metadata": {"name": "frozen"},
        "spec": {
            "rounds": rounds,
            "initialModel": {"key": "base.safetensors"},
            "pointer": {"bucket": BUCKET, "key": "latest.json"},
            "template": template,
        },
    }


def compressed_series(rounds, clients=2, compression="Int8"):
    series = series_of(rounds)
    series["spec"]["compression"] = compression
    series["spec"]["template"]["updates"] |= {"minCount": clients, "maxCount": clients}
    return series


def series_in_files(rounds):
    """With Int1, a small model is one part, which exceeds the least memory beside its state."""
    series = compressed_series(rounds, compression="Int1")
    series["spec"]["template"]["function"] = {"memoryMiB": 96, "maxConcurrency": 1}
    return series


def series_keeping_one_round_of_updates(rounds):
    series = series_of(rounds)
    series["spec"]["retention"] = {"updates": 1}
    return series


def on_store(resource, endpoint):
    """Return the text of a resource whose store is at ``endpoint``."""
    resource = json.loads(json.dumps(resource))
    resource["spec"].get("template", resource["spec"])["store"] = {"endpoint": endpoint}
    return json.dumps(resource)


def run_arguments(text):
    """Return the command that runs a resource at once. A series starts its rounds at maxCount."""
    return ["run"] if json.loads(text)["kind"] == "AggregationSeries" else ["run", "--no-wait"]


@dataclass
class Scenario:
    """A resource, its inputs, and the points at which the state of the store is saved.

    ``interruptions`` maps a name to a pattern: the state is saved after the first write of a
    matching key, which is what a process killed at that moment leaves. ``overwritten`` objects are
    written as soon as there is a plan.
    """

    resource: dict
    objects: dict
    interruptions: dict = field(default_factory=dict)
    overwritten: dict = field(default_factory=dict)


BASE = {"base.safetensors": update(9)}
FROM_BASE = {"base": {"key": "base.safetensors"}}
DELTAS = {"gradsharding.content": "Deltas"}
POISONED = {"updates/nan.safetensors": update(3, poisoned=True)}
REJECTED = {
    "updates/garbage.safetensors": b"this is not a safetensors file",
    "updates/other-shape.safetensors": update(4, 32),
}
SCENARIOS = {
    "mean": Scenario(
        round_of(3, maxCount=3),
        updates(4, TWO_PARTS) | REJECTED,
        {
            "one-shard-done": r"/shards/",
            "decided": r"/1/outcome\.json$",
            "before-manifest": r"model\.safetensors$",
        },
    ),
    "excluded": Scenario(
        round_of(3),
        updates(3) | POISONED | REJECTED,
        {
            "nan-recorded": r"/shards/",
            "update-excluded": r"/1/outcome\.json$",
            "replanned": r"/2/plan\.json$",
        },
    ),
    "failed-on-nan": Scenario(round_of(4), updates(3) | POISONED),
    "overwritten": Scenario(round_of(3), updates(3), {}, {"updates/1.safetensors": update(8)}),
    "no-quorum": Scenario(round_of(3), updates(2) | REJECTED),
    "multi-krum": Scenario(
        round_of(5, {"method": "MultiKrum", "byzantine": 1, "keep": 3}, maxCount=5),
        updates(5),
        {"measured": r"/1/outcome\.json$"},
    ),
    "private": Scenario(
        round_of(
            3,
            FROM_BASE
            | {
                "weighting": "Uniform",
                "clipping": {"maxNorm": 1.5},
                "noise": {"multiplier": 1.0, "secretName": "noise"},
            },
        ),
        updates(3) | BASE,
        {"clipped": r"/2/plan\.json$"},
    ),
    "selected": Scenario(
        round_of(3, {"maxWeightShare": 0.34}, tensors={"exclude": ["bias"]}),
        updates(3) | {"updates/notes.txt": b"ignored"},
        {"planned": r"/1/plan\.json$"},
    ),
    "split": Scenario(
        round_of(2, output="model.safetensors.index.json"),
        split_update(0) | split_update(1),
        {"shard-done": r"/shards/"},
    ),
    "series": Scenario(
        series_of(2),
        updates(2, prefix="updates/1/") | updates(2, prefix="updates/2/") | BASE,
        {"first-round-done": r"manifest\.json$", "second-round-planned": r"^out/2/.*/plan\.json$"},
    ),
    "compressed-series": Scenario(
        compressed_series(2),
        {
            f"updates/{number}/{n}.safetensors": update(n, **DELTAS)
            for number in (1, 2)
            for n in range(2)
        }
        | BASE,
        {"patch-written": r"^out/1/.*patch", "second-round-planned": r"^out/2/.*/plan\.json$"},
    ),
    # With Int1, a round keeps a residual only for a 16-bit model.
    "int1-series": Scenario(
        compressed_series(2, compression="Int1"),
        {
            f"updates/{number}/{n}.safetensors": half_precision_update(n, **DELTAS)
            for number in (1, 2)
            for n in range(2)
        }
        | {"base.safetensors": half_precision_update(9)},
        {"patch-written": r"^out/1/.*patch", "second-round-planned": r"^out/2/.*/plan\.json$"},
    ),
    "series-in-files": Scenario(
        series_in_files(2),
        {
            f"updates/{number}/{n}.safetensors": long_half_precision_update(n, **DELTAS)
            for number in (1, 2)
            for n in range(2)
        }
        | {"base.safetensors": long_half_precision_update(9)},
        {"second-round-planned": r"^out/2/.*/plan\.json$"},
    ),
    "series-pruned": Scenario(
        series_keeping_one_round_of_updates(2),
        updates(2, prefix="updates/1/") | updates(2, prefix="updates/2/") | BASE,
        {"marked": r"/updates-pruned\.json$"},
    ),
}
