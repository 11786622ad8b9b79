"""The series of the benchmark, their updates and their expected models. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import safetensors.numpy

if TYPE_CHECKING:
    from numpy.typing import NDArray

MEMBERS = tuple(f"site-{index}" for index in range(10))
REGION = "us-east-1"
SECRET_NAME = "store-credentials"
SUFFIX = ".safetensors"
_VALUES = 256


def model_key(series: str, number: int | str) -> str:
    """Return the key of a round's model."""
    return f"{series}/models/{number}{SUFFIX}"


def updates_prefix(series: str, number: int | str) -> str:
    """Return the prefix of a round's updates."""
    return f"{series}/updates/{number}/"


def pointer_key(series: str) -> str:
    """Return the key of a series' pointer."""
    return f"{series}/current.json"


def resource(series: str, endpoint: str, bucket: str) -> dict[str, Any]:
    """Return a series whose rounds wait for all members, and which outlasts the benchmark."""
    template = {
        "store": {"endpoint": endpoint, "region": REGION, "credentialsSecretName": SECRET_NAME},
        "updates": {
            "bucket": bucket,
            "prefix": updates_prefix(series, "{round}"),
            "minCount": len(MEMBERS),
            "deadlineSeconds": 86400,
        },
        "output": {"bucket": bucket, "key": model_key(series, "{round}")},
    }
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationSeries",
        "metadata": {"name": series},
        "spec": {
            "rounds": 1000,
            "members": [{"name": member} for member in MEMBERS],
            "initialModel": {"key": model_key(series, 0)},
            "pointer": {"bucket": bucket, "key": pointer_key(series)},
            "template": template,
        },
    }


def initial_model() -> bytes:
    """Return the file that every series starts from."""
    return safetensors.numpy.save({"w": np.zeros(_VALUES, np.float32)})


def update(series: str, number: int, member: str) -> bytes:
    """Return a member's file. No two are alike, so a mix-up changes the model."""
    tensors = {"w": _values(series, number, member)}
    return safetensors.numpy.save(tensors, metadata={"num_examples": str(_weight(member))})


def is_exact(series: str, number: int, model: bytes) -> bool:
    """Return whether a model has the bits of NumPy's weighted mean of the round's updates."""
    total = np.zeros(_VALUES, np.float64)
    for member in MEMBERS:
        total += _weight(member) * _values(series, number, member).astype(np.float64)
    mean = total / sum(map(_weight, MEMBERS))
    return safetensors.numpy.load(model)["w"].tobytes() == mean.astype(np.float32).tobytes()


def _values(series: str, number: int, member: str) -> NDArray[np.float32]:
    seed = list(f"{series}/{number}/{member}".encode())
    return np.random.default_rng(seed).standard_normal(_VALUES, np.float32)


def _weight(member: str) -> int:
    return 10 + MEMBERS.index(member)
