"""Every method matches its reference for any shard count, memory size and function failure."""

import contextlib
import os
import signal
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import document, every_cut, make_round, run, spec, tensors, upload
from support.soak_cases import soak_except
from support.sweeps import soak

from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.base import TimedOut
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._tools.verification.verify import verify
from gradsharding_reducer.methods import METHODS, built_in

SECRET = b"sixteen and more characters"
CLIENTS = 7
PARAMETERS = {
    "FedTrimmedAvg": {"beta": 0.3},
    "Krum": {"byzantine": 1},
    "MultiKrum": {"byzantine": 1, "keep": 3},
    "Bulyan": {"byzantine": 1},
    "FedAvgM": {"serverMomentum": 0.9, "nesterov": True},
}
CLIPPED = {"base": {"key": "base.safetensors"}, "clipping": {"maxNorm": 100.0}}
NOISY = {"weighting": "Uniform", "noise": {"multiplier": 0.5, "secretName": "noise"}}
ROUNDS = [*built_in(), "clipped", "clipped, with noise"]
KILLED = ("FedAdam", "Krum")
"""A round with optimizer state, and one that measures first."""


def wanted(name, key, **changes):
    """The round ``name``, whose outputs begin with ``key``."""
    method = METHODS.get(name, METHODS["FedAvg"])
    aggregation = {"method": method.name, **PARAMETERS.get(name, {})}
    if name.startswith("clipped"):
        aggregation |= CLIPPED | (NOISY if "noise" in name else {})
    if not method.takes_weights:
        aggregation["weighting"] = "Uniform"
    if method.needs_everyone:
        aggregation["invalidUpdatePolicy"] = "Fail"
    if method.needs_base:
        aggregation |= {"base": {"key": "base.safetensors"}, "state": {"prefix": "before/"}}
        changes["output_statePrefix"] = f"{key}/"
    return spec(
        aggregation=aggregation,
        output_key=f"{key}.safetensors",
        updates_minCount=CLIENTS,
        updates_maxCount=CLIENTS,
        **changes,
    )


def fill(bucket, name):
    """Upload the updates, base model and optimizer state."""
    for i in range(CLIENTS):
        values = tensors(i, 30_000)
        if name == "ModularSum":
            values = {key: array.view(f"u{array.itemsize}") for key, array in values.items()}
        upload(bucket, f"{i}.safetensors", values, 10 + i)
    bucket.put("base.safetensors", safetensors.numpy.save(tensors(CLIENTS, 30_000)))
    before = {key: np.abs(array) for key, array in tensors(8, 30_000).items() if key != "steps"}
    for vector in ("momentum", "variance"):
        bucket.put(f"before/{vector}.safetensors", safetensors.numpy.save(before))


def data_of(bucket, key):
    """The data sections of all outputs."""
    found = document(bucket, f"{key}.safetensors.manifest.json")
    bodies = [bucket.get(row["key"]) for row in (found["output"], *found.get("state", ()))]
    return tuple(body[8 + int.from_bytes(body[:8], "little") :] for body in bodies)


def assert_is_the_reference(bucket, key):
    found = verify(bucket, bucket, f"{key}.safetensors", noise_secret=SECRET)
    assert found.difference is None


@pytest.mark.parametrize("exhaustive", [False, soak(True)])
@pytest.mark.parametrize(
    "name", soak_except(ROUNDS, "FedAvg", "FedMedian", *KILLED, "clipped, with noise")
)
def test_bits_do_not_depend_on_shards_memory_or_retries(bucket, name, exhaustive):
    fill(bucket, name)
    seen = set()
    for cut, changes, tuning in every_cut(exhaustive):

        def fail_twice(_task, number):
            if number in (1, 3):
                raise TimedOut

        round_ = make_round(bucket, cut, spec=wanted(name, cut, **changes), tuning=tuning)
        platform = InlinePlatform(bucket.origin, fail_twice)
        assert run(round_, platform, noise_secret=SECRET).succeeded
        seen.add(data_of(bucket, cut))
    assert len(seen) == 1
    assert_is_the_reference(bucket, cut)


def kill_reducers():
    """Kill the reducer subprocesses of this process."""
    for thread in Path("/proc/self/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it ended meanwhile
            for pid in (thread / "children").read_text().split():
                if b"gradsharding_reducer" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(int(pid), signal.SIGKILL)


@pytest.mark.parametrize("name", [name if name in KILLED else soak(name) for name in ROUNDS])
def test_killed_reducers_leave_same_bits(name):
    """Kill them once during the first read of updates, and once between two parts of an output."""
    seen = {"http GET": 0, "http PUT part": 0}

    def kill_twice(operation, _key):
        if operation in seen:
            seen[operation] += 1
            if seen[operation] == {"http GET": 5, "http PUT part": 2}[operation]:
                kill_reducers()

    with MemoryStore(min_part=4096, before=kill_twice) as store:
        bucket = store.bucket("federation")
        fill(bucket, name)
        tuning = Tuning(min_part=4096, sizing=Sizing(40_000, 40_000, 2))
        round_ = make_round(bucket, spec=wanted(name, "killed"), tuning=tuning)
        assert run(round_, LocalPlatform(), noise_secret=SECRET).succeeded
        attempts = document(bucket, "killed.safetensors.manifest.json")["attempts"]
        assert [one["outcome"] for one in attempts].count("OutOfMemory") == 2
        assert_is_the_reference(bucket, "killed")
