"""Train a federation through a store, with single-client and centralized baselines."""

import itertools
import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import safetensors.numpy
from threadpoolctl import threadpool_limits

from gradsharding._shared.store import Bucket
from gradsharding._shared.update_key import update_key
from gradsharding._tools.demo import averaging, training
from gradsharding._tools.demo.averaging import Average, RoundRun
from gradsharding._tools.demo.training import Examples, Schedule, Weights
from gradsharding.errors import ObjectGone, RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.formats.serialize import to_safetensors

ALONE = 1001
CENTRAL = 1002
"""Pseudo client numbers that seed the training of the two baselines."""

MAX_THREADS = 4
"""Maximum number of concurrent trainings. Each holds three copies of the weights."""


@dataclass(frozen=True, slots=True)
class Setting:
    """Training configuration. A smaller Dirichlet ``alpha`` splits the data more unevenly."""

    rounds: int = 10
    clients: int = 10
    alpha: float = 0.2
    seed: int = 3
    shape: Sequence[int] = training.SHAPE
    schedule: Schedule = field(default_factory=Schedule)

    @property
    def parameters(self) -> int:
        """The number of parameters of the network."""
        return sum((inputs + 1) * outputs for inputs, outputs in itertools.pairwise(self.shape))

    @property
    def update_bytes(self) -> int:
        """The size of one update's data section."""
        return 4 * self.parameters

    @property
    def disk_bytes(self) -> int:
        """Disk space for all updates and outputs, plus 10% for store overhead."""
        return self.rounds * (self.clients + 1) * self.update_bytes * 11 // 10


@dataclass(frozen=True, slots=True)
class Accuracies:
    """Test accuracy (0 to 1) of federated, single-client and centralized training."""

    federated: float
    alone: float
    central: float


@dataclass(frozen=True, slots=True)
class FederatedRound:
    """One round's resource usage, time spent training and uploading, and accuracies."""

    number: int
    ran: RoundRun
    train_seconds: float
    accuracies: Accuracies


class DemoFederation:
    """The clients, their data, and the model that they share."""

    def __init__(self, setting: Setting) -> None:
        self.setting = setting
        self.train, self.test = training.load_digits(setting.seed)
        split = training.dirichlet_split(self.train.y, setting.clients, setting.alpha, setting.seed)
        self.clients: Sequence[Examples] = [self.train.take(indices) for indices in split]
        self.largest = max(range(setting.clients), key=lambda client: len(self.clients[client]))
        """The client with the most examples, used for the single-client baseline."""
        self.examples = [len(client) for client in self.clients]

    def rounds(self, bucket: Bucket, average: Average) -> Iterator[FederatedRound]:
        """Train, upload, aggregate and download once per round.

        Every mean is compared with NumPy. Raises RoundFailed (WrongBits on a mismatch) and StoreError.
        """
        shared = alone = central = training.initial(self.setting.shape, self.setting.seed)
        for number in range(1, self.setting.rounds + 1):
            started = time.monotonic()
            spec = averaging.round_spec(bucket, f"digits/{number}", self.setting.clients)
            train = partial(self._train, number)
            with training_pool() as pool:
                # Start the longest job first so that it does not run alone at the end.
                centrally = pool.submit(train, central, self.train, CENTRAL)
                by_itself = pool.submit(train, alone, self.clients[self.largest], ALONE)
                take_part = partial(self.take_part, bucket, spec.updates.prefix, number, shared)
                updates = list(pool.map(take_part, range(len(self.clients))))
                alone = by_itself.result()
                central = centrally.result()
            trained = time.monotonic() - started
            ran = averaging.run(spec, average)
            shared = download(bucket, spec.output.key)
            check_mean(shared, updates, self.examples)
            accuracies = Accuracies(
                *(training.accuracy(model, self.test) for model in (shared, alone, central))
            )
            yield FederatedRound(number, ran, trained, accuracies)

    def take_part(
        self, bucket: Bucket, prefix: str, number: int, shared: Weights, client: int
    ) -> Weights:
        """Train one client on its own data and upload the update."""
        examples = self.clients[client]
        update = self._train(number, shared, examples, client)
        body = to_safetensors(update, len(examples))
        bucket.put(update_key(prefix, f"client-{client:02}"), body)
        return update

    def _train(self, number: int, weights: Weights, examples: Examples, client: int) -> Weights:
        return training.train(
            weights, examples, self.setting.schedule, (self.setting.seed, number, client)
        )


@contextmanager
def training_pool() -> Iterator[ThreadPoolExecutor]:
    """Yield a thread pool for concurrent trainings, each with single-threaded BLAS.

    BLAS threads synchronize many times per step, so this was 3 times as fast as sequential training
    on 2 busy cores. After an error or Ctrl-C, only jobs that have already started are awaited.
    """
    with (
        threadpool_limits(1, user_api="blas"),
        ThreadPoolExecutor(min(MAX_THREADS, os.cpu_count() or 1)) as pool,
    ):
        try:
            yield pool
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise


def download(bucket: Bucket, key: str) -> Weights:
    """Read a model from the store. Raises StoreError."""
    info = bucket.stat(key)
    if info is None:
        raise ObjectGone(f"Model {key!r} no longer exists in bucket {bucket.name!r}.", 404)
    return safetensors.numpy.load(bucket.read(key, 0, info.size, info.etag))


def check_mean(mean: Weights, updates: Sequence[Weights], examples: Sequence[int]) -> None:
    """Raise RoundFailed unless every tensor is bit-identical to the NumPy reference."""
    if set(mean) != set(updates[0]):
        raise RoundFailed(Reason.WRONG_BITS, "the mean and the updates have different tensor names")
    for name, values in mean.items():
        if not averaging.same_bits(
            values, averaging.weighted_mean([update[name] for update in updates], examples)
        ):
            raise RoundFailed(
                Reason.WRONG_BITS,
                f"the mean of tensor {name!r} differs from the NumPy reference",
            )
