"""One federated training, aggregated round by round by whichever system is asked.

Each system trains from the same start, with the same data and the same seeds, on the model that *it*
has made of the round before. What differs in the end is what the systems have rounded otherwise.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from experiments import form_of
from functions import FunctionBroke
from layouts import Layout
from threadpoolctl import threadpool_limits
from updates import Workload, download, weighted_mean

from gradsharding.demo import training

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Any

    from numpy.typing import NDArray
    from scene import Scene

    from gradsharding.demo.training import Examples, Weights

    Flat = NDArray[np.float32]
    """A model's elements, one tensor after another in the order of its layout."""

MEMORY_MIB = 1024
"""Of each function: ample for this model, since memory is measured elsewhere."""


@dataclass(frozen=True)
class Setting:
    """Who trains what. ``alpha`` is the concentration of the Dirichlet split."""

    shape: tuple[int, ...] = training.SHAPE
    rounds: int = 12
    clients: int = 10
    alpha: float = 0.2
    seed: int = 3


class Difference(NamedTuple):
    """Of two models: the share of elements that are not the same float32, and the most steps of
    float32 between two of them."""

    share: float
    ulp: int


@dataclass(frozen=True)
class Trained(Workload):
    """The updates of one round, each client's own."""

    updates: tuple[Flat, ...] = field(default=(), repr=False)
    examples: tuple[int, ...] = ()

    @property
    def weights(self) -> list[int]:
        """Examples of each client."""
        return list(self.examples)

    @property
    def distinct(self) -> int:
        """No two clients share a model."""
        return self.clients

    def values(self, number: int, start: int, end: int) -> Flat:
        """Elements of one client's update."""
        return self.updates[number][start:end]

    def exact(self, start: int, end: int) -> NDArray[np.float64]:
        """Elements of the weighted mean in float64."""
        return weighted_mean((update[start:end] for update in self.updates), self.weights)


class Training:
    """The data of every client, and what one round of training makes of a model."""

    def __init__(self, setting: Setting) -> None:
        self.setting = setting
        train, self.test = training.load_digits(setting.seed)
        split = training.dirichlet_split(train.y, setting.clients, setting.alpha, setting.seed)
        self.clients: list[Examples] = [train.take(indices) for indices in split]
        self.start = training.initial(setting.shape, setting.seed)
        self.layout = Layout(
            "digits", tuple((name, values.shape) for name, values in self.start.items())
        )
        self.seconds: list[list[float]] = []
        """Of each client in each round that was trained."""

    def updates(self, model: Flat, number: int) -> list[Flat]:
        """What each client makes of the model in one round. One thread, whose sums do not depend
        on the machine's cores."""
        weights, found, seconds = self.weights(model), [], []
        with threadpool_limits(limits=1):
            for client, examples in enumerate(self.clients):
                begun = time.monotonic()
                seed = (self.setting.seed, number, client)
                new = training.train(weights, examples, training.Schedule(), seed)
                seconds.append(time.monotonic() - begun)
                found.append(flat(new))
        self.seconds.append(seconds)
        return found

    def accuracy(self, model: Flat) -> float:
        """The share of the test's digits that are found, from 0 to 1."""
        return training.accuracy(self.weights(model), self.test)

    def weights(self, model: Flat) -> Weights:
        """The model as tensors."""
        found, at = {}, 0
        for name, shape in self.layout.tensors:
            end = at + int(np.prod(shape))
            found[name] = model[at:end].reshape(shape)
            at = end
        return found

    def work(self, updates: Sequence[Flat], prefix: str) -> Trained:
        """These updates as what systems aggregate."""
        examples = tuple(map(len, self.clients))
        return Trained(self.layout, len(updates), prefix, tuple(updates), examples)


class Aggregated(NamedTuple):
    """What a system has made of a round, and its seconds of wall time."""

    model: Flat
    seconds: float


def aggregate(scene: Scene, system: Any, work: Trained) -> Aggregated:
    """One round of a system: the updates are uploaded in the form that it reads, which is not in its
    time, and everything is removed afterwards. Raises FunctionBroke when memory did not do."""
    bucket = scene.bucket()
    work.upload(bucket, form_of(system))
    begun = time.monotonic()
    ran = system.run(scene, work, MEMORY_MIB)
    seconds = time.monotonic() - begun - ran.uncounted_seconds
    if ran.oom:
        raise FunctionBroke(f"{system.name} needs more than {MEMORY_MIB} MiB for this model")
    model = np.concatenate(list(download(bucket, ran.outputs)))
    for prefix in (f"{work.prefix}/", "out/"):
        bucket.delete([info.key for info in bucket.list(prefix)])
    return Aggregated(model, seconds)


class Round(NamedTuple):
    """One round of a trajectory: what was aggregated, into what, and how well that does."""

    number: int
    work: Trained
    made: Aggregated
    accuracy: float


def trajectory(scene: Scene, system: Any, of: Training) -> Iterator[Round]:
    """The rounds of a training that one system aggregates."""
    model = flat(of.start)
    for number in range(1, of.setting.rounds + 1):
        work = of.work(of.updates(model, number), f"training/{number}")
        made = aggregate(scene, system, work)
        model = made.model
        yield Round(number, work, made, of.accuracy(model))


def flat(weights: Weights) -> Flat:
    """All tensors, one after another."""
    return np.concatenate([values.ravel() for values in weights.values()])


def difference(one: Flat, other: Flat) -> Difference:
    """How two models of the same layout differ. Raises ValueError when they are not as long."""
    if one.shape != other.shape:
        raise ValueError(f"the models have {one.size} and {other.size} elements")
    steps = np.abs(_steps(one) - _steps(other))
    return Difference(
        float(np.mean(one.view(np.uint32) != other.view(np.uint32))), int(steps.max())
    )


def _steps(model: Flat) -> NDArray[np.int64]:
    """The place of each element among all of float32, with both zeros at 0."""
    bits = model.view(np.int32).astype(np.int64)
    return np.where(bits < 0, np.int64(-(2**31)) - bits, bits)
