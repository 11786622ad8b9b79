"""Define which systems run which workloads in ``make bench``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from baselines.catalog import SHARDS, all_systems, distinct_systems
from baselines.ours import GradsSharding
from baselines.systems import Server, Tree
from harness import layouts
from harness.results import COST, MEMORY_CAP, SPEED
from harness.updates import Workload

if TYPE_CHECKING:
    from collections.abc import Sequence

WARM = GradsSharding(SHARDS, warm=True)

MAX_MIB = 10_240
"""Lambda's largest memory size, used where memory is not under test."""


GARBAGE_BYTES = 10 * 10**9
"""The disk space that deleted outputs may occupy before the bucket is recreated."""


@dataclass(frozen=True)
class Experiment:
    """Systems on one workload. ``limited`` applies Lambda's limits. If ``memory_mib`` is None, each system
    gets the smallest cap under which it finished in this run."""

    name: str
    work: Workload
    systems: tuple[Any, ...]
    repeats: int
    limited: bool
    memory_mib: int | None
    once: tuple[Any, ...] = ()
    """The systems that run a single time, because they are slow and far from GradsSharding."""

    def repeats_of(self, system: Any) -> int:
        """Return the number of trials of a system."""
        return 1 if system in self.once else self.repeats

    @property
    def key(self) -> str:
        """Return the label for progress messages."""
        return f"{self.name}: {self.work.name}"


def plan(quick: bool, pythons: Sequence[str]) -> list[Experiment]:
    """Return the experiments of ``make bench``, in order."""
    systems = all_systems(pythons)
    few = Workload(layouts.resnet18(), 4, "resnet-4")
    crowd = Workload(layouts.resnet18(), 20, "resnet-20")
    large = Workload(layouts.vgg16(), 4, "vgg-4")
    if quick:
        two = (GradsSharding(SHARDS), Tree("tree", "published"))
        return [
            Experiment(SPEED, few, distinct_systems(systems, few), 3, False, MAX_MIB),
            Experiment(MEMORY_CAP, few, two, 1, False, None),
            Experiment(COST, few, two, 3, True, None),
        ]
    # Grouped by workload, because an upload takes as long as many trials.
    return [*_small_model(crowd, systems), _bf16_model(), *_large_model(large, systems)]


def _small_model(work: Workload, systems: Sequence[Any]) -> list[Experiment]:
    # LIFL's full and streamed variants only add a level to λ-FL's.
    ours, *others = (s for s in systems if s.name not in ("lifl full", "lifl streamed"))
    slow = (Tree("lifl", "published"),)
    # The `paper` suite prices the published algorithms.
    improved = (Tree("tree", "full"), Tree("tree", "streamed"))
    return [
        Experiment(SPEED, work, (ours, WARM, *others), 3, False, MAX_MIB, slow),
        Experiment(MEMORY_CAP, work, (ours, *others), 1, False, None),
        Experiment(COST, work, (ours, *improved), 3, True, None, improved),
    ]


def _bf16_model() -> Experiment:
    """Compare the systems that can average BF16. Flower and NVFlare would need PyTorch."""
    work = Workload(layouts.bf16_decoder(), 20, "bf16-20")
    tree = Tree("tree", "streamed")
    systems = (GradsSharding(SHARDS), WARM, tree, Server("server"))
    return Experiment(SPEED, work, systems, 3, False, MAX_MIB, (tree,))


def _large_model(work: Workload, systems: Sequence[Any]) -> list[Experiment]:
    systems = distinct_systems(systems, work)
    slow = tuple(s for s in systems if isinstance(s, Tree) or s.name == "flower")
    return [
        Experiment(SPEED, work, systems, 3, False, MAX_MIB, slow),
        Experiment(MEMORY_CAP, work, systems, 1, False, None),
    ]
