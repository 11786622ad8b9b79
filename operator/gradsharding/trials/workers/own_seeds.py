"""Keep the seeds that a Flower app sets when it is imported.

A SuperNode imports the app for each call, so each call starts from the state after the import. Apps
rely on that to split their data in the same way at every site.
"""

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np

from gradsharding.trials.workers.seeding import seed_generators, torch_seed


class OwnSeeds:
    """The global generators that the app has seeded in this worker."""

    def __init__(self) -> None:
        self._restorers: list[Callable[[], object]] | None = None

    @contextmanager
    def importing(self, worker_seed: int) -> Iterator[None]:
        """Note the generators that the block seeds. Only the first block imports the app."""
        called: set[str] = set()
        with _noting_seed(random, called), _noting_seed(np.random, called):
            yield
        if self._restorers is not None:
            return
        self._restorers = []
        if random.__name__ in called:
            self._restorers.append(partial(random.setstate, random.getstate()))
        if np.random.__name__ in called:
            self._restorers.append(partial(np.random.set_state, np.random.get_state()))
        torch = sys.modules.get("torch")
        if torch is not None and torch.initial_seed() != torch_seed(worker_seed):
            self._restorers.append(partial(torch.manual_seed, torch.initial_seed()))  # for GPUs
            self._restorers.append(partial(torch.set_rng_state, torch.get_rng_state()))

    @contextmanager
    def calling(self, *identity: int | str) -> Iterator[None]:
        """Seed the generators for one call, except those that the app has seeded itself."""
        seed_generators(*identity)
        for restore in self._restorers or ():
            restore()
        yield


@contextmanager
def _noting_seed(module: Any, called: set[str]) -> Iterator[None]:
    original = module.seed

    def seed(*arguments: object, **keywords: object) -> None:
        if any(value is not None for value in (*arguments, *keywords.values())):
            called.add(module.__name__)
        original(*arguments, **keywords)

    module.seed = seed
    try:
        yield
    finally:
        module.seed = original
