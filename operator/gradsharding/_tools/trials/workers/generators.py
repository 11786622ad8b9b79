"""Notice that a function draws from a generator of which each worker has a copy."""

import random
import sys
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

_GLOBAL = (("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("torch", "default_generator"))


def types() -> tuple[type, ...]:
    """Return the kinds of generator. PyTorch's is among them only once it has been imported."""
    of_torch = getattr(sys.modules.get("torch"), "Generator", random.Random)
    return (random.Random, np.random.Generator, np.random.RandomState, of_torch)


def global_names() -> dict[int, tuple[str, str]]:
    """Return the module and name of each generator that ``seed_generators`` seeds, by its id."""
    return {
        id(getattr(sys.modules[module], name)): (module, name)
        for module, name in _GLOBAL
        if hasattr(sys.modules.get(module), name)
    }


class CopiedGenerators:
    """Remembers their states. One that only split the data before the trial never changes."""

    def __init__(self) -> None:
        self._watched: dict[int, tuple[object, str, object]] = {}

    def watch(self, values: Iterable[object], namespaces: Iterable[Mapping[str, object]]) -> None:
        """Watch the generators among some values. ``namespaces`` may have their names."""
        names = {id(value): name for space in namespaces for name, value in space.items()}
        kinds = types()
        seeded = global_names()
        for value in values:
            if issubclass(type(value), kinds) and id(value) not in seeded:
                name = names.get(id(value))
                label = f"the random generator `{name}`" if name else "a random generator"
                self._watched[id(value)] = (value, label, _state(value))

    def new_warnings(self) -> list[str]:
        """Warn once about each generator that has been used."""
        warnings = []
        for key, (generator, label, state) in list(self._watched.items()):
            if _state(generator) != state:
                del self._watched[key]
                warnings.append(
                    f"each worker has its own copy of {label}, so sites may draw the same numbers, "
                    "and the result depends on the workers. Use site.rng, or create the generator "
                    "inside the function"
                )
        return warnings


def _state(generator: Any) -> object:
    if isinstance(generator, random.SystemRandom):
        return None
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.Generator):
        return _comparable(generator.bit_generator.state)
    if isinstance(generator, np.random.RandomState):
        return _comparable(generator.get_state(legacy=False))
    return generator.get_state().tolist()


def _comparable(state: object) -> object:
    if isinstance(state, Mapping):
        return {key: _comparable(value) for key, value in state.items()}
    return state.tobytes() if isinstance(state, np.ndarray) else state
