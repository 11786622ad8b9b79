"""Define which systems run which workloads in ``make bench``."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from analysis.billing import MIN_MIB
from baselines.catalog import SHARDS, all_systems, distinct_systems, on_lambda
from baselines.ours import GradsSharding
from baselines.systems import Server, Tree
from harness import layouts
from harness.results import COST, MEMORY_CAP, SPEED
from harness.updates import Workload

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

WARM = GradsSharding(SHARDS, warm=True)
PLANNED = GradsSharding(None)
"""The planner chooses the shard count, which matters where requests are a large part of the cost."""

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

    caps: Mapping[Any, int] = field(default_factory=dict)
    """Memory sizes of single systems, which override ``memory_mib``."""

    def repeats_of(self, system: Any) -> int:
        """Return the number of trials of a system."""
        return 1 if system in self.once else self.repeats

    def memory_of(self, system: Any) -> int | None:
        """Return a system's memory size, or None if it gets its smallest cap."""
        return self.caps.get(system, self.memory_mib) if self.caps else self.memory_mib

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
    return [*_small_model(crowd, systems), *_bf16_model(), *_large_model(large, systems)]


def _small_model(work: Workload, systems: Sequence[Any]) -> list[Experiment]:
    ours, *others = systems
    # LIFL's full and streamed variants only add a level to λ-FL's, so they are timed but not billed.
    billed = [s for s in on_lambda(others) if s.name not in ("lifl full", "lifl streamed")]
    lifl_trees = tuple(s for s in others if isinstance(s, Tree) and s.kind == "lifl")
    secondary = tuple(s for s in billed if isinstance(s, Tree) and s.name != "tree published")
    return [
        Experiment(SPEED, work, (ours, WARM, *others), 3, False, MAX_MIB, lifl_trees),
        Experiment(MEMORY_CAP, work, tuple(systems), 1, False, None),
        Experiment(
            COST, work, (ours, PLANNED, *billed), 3, True, None, secondary, {PLANNED: MIN_MIB}
        ),
    ]


def _bf16_model() -> list[Experiment]:
    """Compare the systems that can average BF16. Flower and NVFlare would need PyTorch."""
    work = Workload(layouts.bf16_decoder(), 20, "bf16-20")
    ours, tree = GradsSharding(SHARDS), Tree("tree", "streamed")
    return [
        Experiment(SPEED, work, (ours, WARM, tree, Server("server")), 3, False, MAX_MIB, (tree,)),
        Experiment(COST, work, (ours, tree), 1, True, MIN_MIB),
    ]


def _large_model(work: Workload, systems: Sequence[Any]) -> list[Experiment]:
    systems = distinct_systems(systems, work)
    slow = tuple(s for s in systems if isinstance(s, Tree) or s.name == "flower")
    return [
        Experiment(SPEED, work, systems, 3, False, MAX_MIB, slow),
        Experiment(MEMORY_CAP, work, systems, 1, False, None),
        Experiment(COST, work, on_lambda(systems), 3, True, None, slow),
    ]
