"""Seed the global generators, so that a site draws the same numbers in whichever worker it runs."""

import hashlib
import random
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

import numpy as np


def seed_generators(*identity: int | str) -> None:
    """Seed ``random``, NumPy and PyTorch, even if PyTorch is only imported later."""
    digest = _digest(identity)
    # NumPy and PyTorch use the same algorithm, so one seed would correlate their numbers.
    np.random.seed(int.from_bytes(digest[:4]))
    random.seed(digest)
    _remove_torch_seeder()
    if torch := sys.modules.get("torch"):
        torch.manual_seed(torch_seed(*identity))
    else:
        sys.meta_path.insert(0, _TorchSeeder(torch_seed(*identity)))


def torch_seed(*identity: int | str) -> int:
    """Return the seed that ``seed_generators`` gives PyTorch."""
    return int.from_bytes(_digest(identity)[4:8])


def _digest(identity: tuple[int | str, ...]) -> bytes:
    return hashlib.sha256(repr(identity).encode()).digest()


@contextmanager
def preserving_generators() -> Iterator[None]:
    """Undo a block's seeding, which would fix the numbers that the caller draws afterwards."""
    with ExitStack() as stack:
        stack.callback(_remove_torch_seeder)
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        if torch := sys.modules.get("torch"):
            stack.callback(torch.set_rng_state, torch.get_rng_state())
            if torch.cuda.is_initialized():
                stack.callback(torch.cuda.set_rng_state_all, torch.cuda.get_rng_state_all())
            elif torch.cuda.device_count():
                # Reading the state would start CUDA, and so fix the devices that it can see.
                stack.callback(_restore_cuda_seeds, torch.cuda, copy(torch.cuda._lazy_seed_tracker))
        yield


def _restore_cuda_seeds(cuda: Any, earlier: Any) -> None:
    """Restore the seeds that PyTorch had queued for the start of CUDA, or else a random one."""
    if not cuda.is_initialized():
        cuda._lazy_seed_tracker = earlier
        return
    cuda.seed_all()
    for apply_seed, _traceback in filter(None, earlier.get_calls()):
        apply_seed()


def _remove_torch_seeder() -> None:
    sys.meta_path[:] = [finder for finder in sys.meta_path if not isinstance(finder, _TorchSeeder)]


class _TorchSeeder:
    """Seeds PyTorch when it is imported. Importing it just in case would take seconds."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        spec.loader = _SeedingLoader(name, spec.loader.path, self._seed)
        return spec


class _SeedingLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, seed: int) -> None:
        super().__init__(name, path)
        self._seed = seed

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        module.manual_seed(self._seed)
