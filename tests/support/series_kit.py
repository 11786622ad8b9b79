"""A series on the memory store, with its updates, pointer and outputs."""

import json

import numpy as np
import safetensors.numpy
from support.pointer_schema import check_pointer
from support.round_kit import keys_under, manifest, tensors
from support.server_step_rounds import put

from gradsharding.api.pointer import Pointer
from gradsharding.formats.metadata.metrics import METRICS

POINTER = "digits/latest.json"


def series(**changes):
    template = manifest()["spec"]
    template["updates"] |= {"prefix": "digits/{round}/updates/", "maxCount": 3}
    template["output"] = {
        "bucket": "federation",
        "key": "digits/{round}/model.safetensors",
        "statePrefix": "digits/{round}/state/",
    }
    template["aggregation"] = {"method": "FedAdam", "serverLearningRate": 0.05}
    template |= changes.pop("template", {})
    spec = {
        "rounds": 3,
        "onSilentMembers": "Fail",
        "template": template,
        "initialModel": {"key": "digits/0.safetensors"},
        "pointer": {"bucket": "federation", "key": POINTER},
    }
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationSeries",
        "metadata": {"name": "digits"},
        "spec": spec | changes,
    }


def typed(values):
    return {name: ("I64" if name == "steps" else "F32", array) for name, array in values.items()}


def fill(bucket, rounds=(1, 2, 3), spoil=()):
    put(bucket, "digits/0.safetensors", typed(tensors(0)))
    for number in rounds:
        for i in range(3):
            values = tensors(10 * number + i)
            if number in spoil and i == 1:
                values["layer.weight"].flat[4] = np.nan
            put(bucket, f"digits/{number}/updates/{i}.safetensors", typed(values))


def pointer(bucket):
    body = bucket.get(POINTER)
    check_pointer(json.loads(body))
    return Pointer.from_json(body, POINTER)


def outputs(bucket):
    return [key for key in keys_under(bucket, "digits/") if key.endswith("/model.safetensors")]


def fill_with_partial_loss(bucket):
    """In round 3, the client with 99% of the examples reports NaN."""
    for number, losses in enumerate([(0.9, 0.9), (0.596, 0.596), (np.nan, 0.3)], 1):
        for examples, loss in zip((990, 10), losses, strict=True):
            marks = {"num_examples": str(examples), METRICS: json.dumps({"loss": loss})}
            body = safetensors.numpy.save(tensors(number, 400), marks)
            bucket.put(f"digits/{number}/updates/{examples}.safetensors", body)


def send_loss(bucket, number, loss, names="012"):
    """Upload a round's updates, which report this loss for the model that it starts from."""
    marks = {"num_examples": "10", METRICS: json.dumps({"loss": loss})}
    for name in names:
        body = safetensors.numpy.save(tensors(number), marks)
        bucket.put(f"digits/{number}/updates/{name}.safetensors", body)
