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

_GUESSABLE_SEEDS = 2**27
"""Has room for a date and for 123456789, but not for the time or for most random seeds."""


def is_guessable(seed: object) -> bool:
    """Return whether a real site may start every call from this seed.

    Another seed may be secret, and drawn again at each import. Repeating its numbers would repeat
    privacy noise, which then cancels in the difference of two updates.
    """
    return isinstance(seed, int | np.integer) and 0 <= int(seed) < _GUESSABLE_SEEDS


class OwnSeeds:
    """The global generators that the app has seeded in this process."""

    def __init__(self) -> None:
        self._restorers: list[Callable[[], object]] | None = None

    @contextmanager
    def importing(self, keeps: Callable[[object], bool]) -> Iterator[None]:
        """Note the generators to which the block gives a seed that ``keeps`` accepts.

        Only the first block imports the app. PyTorch always has a seed, which may not be the app's.
        """
        seeds: dict[object, object] = {}
        with _noting_seed(random, seeds), _noting_seed(np.random, seeds):
            yield
        if self._restorers is not None:
            return
        self._restorers = []
        kept = [module for module, seed in seeds.items() if seed is not None and keeps(seed)]
        if random in kept:
            self._restorers.append(partial(random.setstate, random.getstate()))
        if np.random in kept:
            self._restorers.append(partial(np.random.set_state, np.random.get_state()))
        torch = sys.modules.get("torch")
        if torch is not None and keeps(torch.initial_seed()):
            self._restorers.append(partial(torch.manual_seed, torch.initial_seed()))  # for GPUs
            self._restorers.append(partial(torch.set_rng_state, torch.get_rng_state()))

    def restore(self) -> None:
        """Give those generators the state that they had after the import."""
        for restore in self._restorers or ():
            restore()


@contextmanager
def _noting_seed(module: Any, seeds: dict[object, object]) -> Iterator[None]:
    original = module.seed

    def seed(*arguments: object, **keywords: object) -> None:
        seeds[module] = next(iter((*arguments, *keywords.values())), None)
        original(*arguments, **keywords)

    module.seed = seed
    try:
        yield
    finally:
        module.seed = original
