"""Notice that a trial replaces a seed which a Flower app has set when it was imported.

Keeping that seed would make each site's numbers depend on the calls that its worker ran earlier.
"""

import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from gradsharding.trials.workers.generators import global_state
from gradsharding.trials.workers.seeding import seed_generators, torch_seed


class OwnSeeds:
    """The global generators that the app has seeded in this worker, by their modules' names."""

    def __init__(self) -> None:
        self.warnings: set[str] = set()
        self._seeded: list[str] | None = None

    @contextmanager
    def importing(self, worker_seed: int) -> Iterator[None]:
        """Note the generators that the block seeds. Only the first block imports the app."""
        called: set[str] = set()
        with _noting_seed(random, called), _noting_seed(np.random, called):
            yield
        if self._seeded is None:
            torch = sys.modules.get("torch")
            if torch is not None and torch.initial_seed() != torch_seed(worker_seed):
                called.add("torch")
            self._seeded = sorted(called)

    @contextmanager
    def calling(self, *identity: int | str) -> Iterator[None]:
        """Seed all generators, and warn if the block uses one that the app had seeded."""
        seed_generators(*identity)
        states = {name: global_state(name) for name in self._seeded or ()}
        yield
        if used := [name for name in states if global_state(name) != states[name]]:
            self.warnings.add(
                f"the app seeds {' and '.join(used)} when it is imported, but a trial sets another "
                "seed for each site and round. If the ClientApp splits its data with those numbers, "
                "the sites' shares overlap: give the split its own generator with a fixed seed"
            )


@contextmanager
def _noting_seed(module: Any, called: set[str]) -> Iterator[None]:
    original = module.seed

    def seed(*arguments: object, **keywords: object) -> None:
        called.add(module.__name__)
        original(*arguments, **keywords)

    module.seed = seed
    try:
        yield
    finally:
        module.seed = original
