"""Define the experiments of ``make bench-paper`` and group them into named parts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from baselines.catalog import SHARDS, Oversized, all_systems, distinct_systems, on_lambda
from baselines.ours import GradsSharding
from baselines.systems import Paper, Tree
from harness import layouts
from harness.results import COST, EQUAL_SIZE, GROUPED, MEMORY_CAP, SPEED, SWEEP_SHARDS
from harness.updates import Workload

from suites.comparison.experiments import MAX_MIB, Experiment

if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

CLIENTS = 20
"""As in the paper."""

FEW_CLIENTS = 4
"""For models of several gigabytes."""

FEW_AND_MANY = (4, 100)
"""For ResNet-18, which ``make bench`` runs with 20 clients."""

SWEEP = (1, 2, 4, 8, 16)
"""The paper's shard counts."""

SWEEP_MIB = {"ours": 256, "paper": 3008}
"""Function memory in the shard sweep. The baseline's is the paper's."""

FAST = Oversized(GradsSharding(6), 256)
"""The configuration with which GradsSharding is meant to finish VGG-16 before the paper's baseline."""

AT_ONCE = 4
"""The number of sweep functions that get their full CPU share on two cores, next to the store."""


@dataclass(frozen=True)
class Part:
    """A group of experiments that ``--only`` can select."""

    name: str
    experiments: tuple[Experiment, ...]


def parts(pythons: Sequence[str]) -> list[Part]:
    """Return the whole matrix, in order."""
    systems = all_systems(pythons)
    compared = (GradsSharding(SHARDS), Paper(SHARDS), Tree("tree", "published"))
    found = []
    for layout in layouts.crossover()[:-1]:
        work = Workload(layout, CLIENTS, f"crossover-{layout.mebibytes}")
        experiments = (
            Experiment(MEMORY_CAP, work, compared, 1, False, None),
            Experiment(COST, work, compared, 3, True, None),
        )
        found.append(Part(f"crossover-{layout.mebibytes}", experiments))
    found.append(_equal_size(Workload(layouts.vgg16(), FEW_CLIENTS, "vgg-4")))
    for clients in FEW_AND_MANY:
        work = Workload(layouts.resnet18(), clients, f"resnet-{clients}")
        found += _all_experiments(f"resnet18-{clients}", work, systems)
    return [
        *found,
        _headline(Workload(layouts.vgg16(), CLIENTS, "vgg-20")),
        *_all_experiments("vgg16", Workload(layouts.vgg16(), CLIENTS, "vgg-20"), systems),
        _grouped_sweep(Workload(layouts.vgg16(), CLIENTS, "vgg-20")),
        _sweep(Workload(layouts.vgg16(), CLIENTS, "vgg-20")),
        *_all_experiments(
            "gpt2-large", Workload(layouts.gpt2_large(), FEW_CLIENTS, "gpt2"), systems
        ),
        *_all_experiments("5gb", Workload(layouts.five_gigabytes(), FEW_CLIENTS, "5gb"), systems),
    ]


def _all_experiments(name: str, work: Workload, systems: Sequence[Any]) -> list[Part]:
    """Return the speed, memory and cost parts. The cost part finds any missing caps itself."""
    systems = distinct_systems(systems, work)
    billed = on_lambda(systems)
    return [
        Part(f"{name}-speed", (Experiment(SPEED, work, tuple(systems), 3, False, MAX_MIB),)),
        Part(f"{name}-caps", (Experiment(MEMORY_CAP, work, tuple(systems), 1, False, None),)),
        Part(
            f"{name}-cost",
            (
                Experiment(MEMORY_CAP, work, billed, 1, False, None),
                Experiment(COST, work, billed, 3, True, None),
            ),
        ),
    ]


def _headline(work: Workload) -> Part:
    """Measure the costs that the summary quotes, without a search for the smallest caps.

    Memory does not depend on the number of clients, so the caps are those that ``make bench`` finds with four.
    """
    ours, tree = GradsSharding(SHARDS), Tree("tree", "published")
    caps = {ours: 128, FAST: FAST.memory_mib, Paper(SHARDS): 512, tree: 1769}
    return Part(
        "vgg16-headline", (Experiment(COST, work, tuple(caps), 2, True, None, (tree,), caps),)
    )


def _equal_size(work: Workload) -> Part:
    """Compare at equal function count and size, using each baseline's smallest cap in ``make bench``."""
    pairs = (
        (Paper(SHARDS), GradsSharding(SHARDS), 512),
        (Tree("tree", "published"), GradsSharding(2), 1769),
    )
    return Part(
        "alike",
        tuple(
            Experiment(EQUAL_SIZE, work, (ours, theirs), 3, True, mib)
            for theirs, ours, mib in pairs
        ),
    )


def _grouped_sweep(work: Workload) -> Part:
    """Run both ends of the sweep in groups, so that the machine is not the bottleneck."""
    ends = (GradsSharding(SWEEP[0]), GradsSharding(SWEEP[-1], waves=SWEEP[-1] // AT_ONCE))
    return Part("sweep-apart", (Experiment(GROUPED, work, ends, 3, True, SWEEP_MIB["ours"]),))


def _sweep(work: Workload) -> Part:
    ours, papers = tuple(map(GradsSharding, SWEEP)), tuple(map(Paper, SWEEP))
    return Part(
        "sweep",
        (
            Experiment(SWEEP_SHARDS, work, ours, 3, True, SWEEP_MIB["ours"]),
            Experiment(SWEEP_SHARDS, work, papers, 3, True, SWEEP_MIB["paper"]),
        ),
    )
