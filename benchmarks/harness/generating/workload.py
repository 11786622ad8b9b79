"""Define a generated round: its inputs, NumPy's result, and its resource. No I/O.

Element ``i`` of a model, counted through all its files, is element ``i % period`` of a random
cycle. Each site, the base and each state vector has its own. So a range that is stale, misplaced
or from the wrong object does not match, unless it is off by an exact multiple of the period.
The arithmetic is that of ``docs/reference/arithmetic.md``, and the product's code is not used.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from harness import bf16
from harness.generating.checking import ExpectedFile
from harness.generating.content import Content, Cycle
from harness.real_models import INDEX, Checkpoint, data_bytes, file_start

if TYPE_CHECKING:
    from collections.abc import Iterator

    from harness.layouts import Layout
    from harness.real_models import Header
    from numpy.typing import NDArray

PERIOD = 1_000_003
"""A prime number of elements, so that no tensor, block or part is a multiple of it."""
SHORT_PERIOD = 100_003
"""A prime for many sites, because the store holds two periods of each in memory."""
UPDATES = "updates/"
OUTPUT = "model/"
_BASE = "base.safetensors"
_OLD_STATE = "old-state/"
_NEW_STATE = "state/"
_ADAM = {"serverLearningRate": 0.01, "beta1": 0.9, "beta2": 0.99, "tau": 0.001}


class Workload:
    """A round of a BF16 or F32 checkpoint.

    FedAvg writes the same files as the updates have. FedAdam also reads a base and two state
    vectors, and writes each of the three as one file.

    Attributes:
        inputs: The objects that exist before the round, by key.
        outputs: The tensor files that the round must write, by key.
    """

    def __init__(
        self,
        checkpoint: Checkpoint,
        sites: int,
        method: Literal["FedAvg", "FedAdam"] = "FedAvg",
        period: int = PERIOD,
    ) -> None:
        self.checkpoint = checkpoint
        self.sites = sites
        self.period = period
        self.inputs: dict[str, Content] = {}
        self.outputs: dict[str, ExpectedFile] = {}
        self._random = np.random.default_rng(0)
        self._aggregation: dict[str, Any] = {"method": method}
        self._output: dict[str, str] = {}
        mean = self._add_updates()
        if method == "FedAdam":
            self._add_adam_step(mean)
        else:
            self._add_average(mean)

    @property
    def output_key(self) -> str:
        """Return the key of the model, or of its index."""
        return self._output["key"]

    def resource(self, store: dict[str, str], bucket: str, **function: int) -> dict[str, Any]:
        """Return the round. ``store`` and ``function`` are the sections of its spec."""
        counts = {"minCount": self.sites, "maxCount": self.sites}
        return {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationRound",
            "metadata": {"name": "generated"},
            "spec": {
                "store": store,
                "updates": {"bucket": bucket, "prefix": UPDATES, **counts},
                "aggregation": self._aggregation,
                "output": {"bucket": bucket, **self._output},
                "function": function,
            },
        }

    def _add_updates(self) -> NDArray[np.float64]:
        """Add each site's folder, and return one period of their weighted mean."""
        starts = {file: file_start(header) for file, header in self.checkpoint.files.items()}
        ranges = {file: data for file, _, data in _files(self.checkpoint)}
        weights = [377 + 435 * site for site in range(self.sites)]
        total = np.zeros(self.period)
        for site, weight in enumerate(weights):
            values = self._weights()
            total += weight * values
            cycle = self._cycle(values)
            folder = f"{UPDATES}site-{site:05}/"
            for file, start in starts.items():
                self.inputs[folder + file] = Content(start, cycle, ranges[file])
            self.inputs[folder + INDEX] = Content(self.checkpoint.index(weight))
        return total / sum(weights)

    def _add_average(self, mean: NDArray[np.float64]) -> None:
        self._output = {"key": OUTPUT + INDEX, "split": "AsUpdates"}
        cycle = self._cycle(mean)
        for file, header, data in _files(self.checkpoint):
            self.outputs[OUTPUT + file] = ExpectedFile(header, cycle, data)

    def _add_adam_step(self, mean: NDArray[np.float64]) -> None:
        self._output = {"key": f"{OUTPUT}model.safetensors", "statePrefix": _NEW_STATE}
        self._aggregation |= {"base": {"key": _BASE}, "state": {"prefix": _OLD_STATE}, **_ADAM}
        base = self._weights()
        old_m = _f32_rounded(self._random.normal(0, 0.01, self.period))
        old_v = _f32_rounded(self._random.uniform(0, 0.001, self.period))

        change = mean - base
        m = _ADAM["beta1"] * old_m + (1.0 - _ADAM["beta1"]) * change
        v = _ADAM["beta2"] * old_v + (1.0 - _ADAM["beta2"]) * (change * change)
        model = base + _ADAM["serverLearningRate"] * m / (np.sqrt(v) + _ADAM["tau"])

        header, data = _one_file(self.checkpoint.layout)
        self.inputs[_BASE] = Content(file_start(header), self._cycle(base), data)
        self.outputs[self.output_key] = ExpectedFile(header, self._cycle(model), data)

        header, data = _one_file(replace(self.checkpoint.layout, dtype="F32"))
        start = file_start(header)
        for name, old, new in (("momentum", old_m, m), ("variance", old_v, v)):
            file = f"{name}.safetensors"
            self.inputs[_OLD_STATE + file] = Content(start, _f32_cycle(old), data)
            self.outputs[_NEW_STATE + file] = ExpectedFile(header, _f32_cycle(new), data)

    def _weights(self) -> NDArray[np.float64]:
        values = self._random.normal(0, 0.02, self.period)
        is_bf16 = self.checkpoint.layout.dtype == "BF16"
        return bf16.rounded(values) if is_bf16 else _f32_rounded(values)

    def _cycle(self, values: NDArray[np.float64]) -> Cycle:
        is_bf16 = self.checkpoint.layout.dtype == "BF16"
        return _bf16_cycle(values) if is_bf16 else _f32_cycle(values)


def _files(checkpoint: Checkpoint) -> Iterator[tuple[str, Header, range]]:
    """Yield each file's name and header, and the range of the model's bytes that it holds."""
    start = 0
    for file, header in checkpoint.files.items():
        end = start + data_bytes(header)
        yield file, header, range(start, end)
        start = end


def _one_file(layout: Layout) -> tuple[Header, range]:
    (header,) = Checkpoint(layout, max_file_bytes=layout.size).files.values()
    return header, range(layout.size)


def _bf16_cycle(values: NDArray[np.float64]) -> Cycle:
    return Cycle(bf16.bits(bf16.rounded(values)).tobytes())


def _f32_rounded(values: NDArray[np.float64]) -> NDArray[np.float64]:
    return values.astype(np.float32).astype(np.float64)


def _f32_cycle(values: NDArray[np.float64]) -> Cycle:
    return Cycle(values.astype("<f4").tobytes())
