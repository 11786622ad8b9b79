"""What ``make bench-paper`` measures: the paper's sizes, a second list of experiments on the
machinery of ``side_by_side.py``. It takes hours, so that it is cut into parts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import layouts
from experiments import (
    ALIKE,
    AMPLE_MIB,
    APART,
    CEILING,
    COST,
    GROWTH,
    SHARDS,
    SPEED,
    Experiment,
    all_systems,
    on_lambda,
    unlike,
)
from ours import Ours
from systems import Paper, Tree
from updates import Workload

if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

CLIENTS = 20
"""The paper's."""

FEW_CLIENTS = 4
"""With models of gigabytes."""

FEW_AND_MANY = (4, 100)
"""With a small model, which `make bench` has with 20 clients."""

SWEEP = (1, 2, 4, 8, 16)
"""Shards of a round, as in the paper."""

SWEEP_MIB = {"ours": 256, "paper": 3008}
"""What functions of the sweep have; the paper's as in the paper."""

AT_ONCE = 4
"""So many functions of the sweep get their whole share on two cores, beside the store."""


@dataclass(frozen=True)
class Part:
    """Some of the experiments, which can be asked for by name."""

    name: str
    experiments: tuple[Experiment, ...]


def parts(pythons: Sequence[str]) -> list[Part]:
    """The whole matrix, in order."""
    everyone = all_systems(pythons)
    compared = (Ours(SHARDS), Paper(SHARDS), Tree("tree", "published"))
    found = []
    for layout in layouts.crossover()[:-1]:
        work = Workload(layout, CLIENTS, f"crossover-{layout.mebibytes}")
        experiments = (
            Experiment(CEILING, work, compared, 1, False, None),
            Experiment(COST, work, compared, 3, True, None),
        )
        found.append(Part(f"crossover-{layout.mebibytes}", experiments))
    found.append(_alike(Workload(layouts.vgg16(), FEW_CLIENTS, "vgg-4")))
    for clients in FEW_AND_MANY:
        work = Workload(layouts.resnet18(), clients, f"resnet-{clients}")
        found += _whole(f"resnet18-{clients}", work, everyone)
    return [
        *found,
        *_whole("vgg16", Workload(layouts.vgg16(), CLIENTS, "vgg-20"), everyone),
        _apart(Workload(layouts.vgg16(), CLIENTS, "vgg-20")),
        _sweep(Workload(layouts.vgg16(), CLIENTS, "vgg-20")),
        *_whole("gpt2-large", Workload(layouts.gpt2_large(), FEW_CLIENTS, "gpt2"), everyone),
        *_whole("5gb", Workload(layouts.five_gigabytes(), FEW_CLIENTS, "5gb"), everyone),
    ]


def _whole(name: str, work: Workload, everyone: Sequence[Any]) -> list[Part]:
    """Speed without limits, the smallest cap, and the cost on Lambda, which looks for the smallest
    caps of its systems itself where they are not there."""
    everyone = unlike(everyone, work)
    billed = on_lambda(everyone)
    return [
        Part(f"{name}-speed", (Experiment(SPEED, work, tuple(everyone), 3, False, AMPLE_MIB),)),
        Part(f"{name}-caps", (Experiment(CEILING, work, tuple(everyone), 1, False, None),)),
        Part(
            f"{name}-cost",
            (
                Experiment(CEILING, work, billed, 1, False, None),
                Experiment(COST, work, billed, 3, True, None),
            ),
        ),
    ]


def _alike(work: Workload) -> Part:
    """As many functions at once of the same size: for each of the published two, the smallest in which
    ``make bench`` saw it finish."""
    pairs = ((Paper(SHARDS), Ours(SHARDS), 512), (Tree("tree", "published"), Ours(2), 1769))
    return Part(
        "alike",
        tuple(Experiment(ALIKE, work, (ours, theirs), 3, True, mib) for theirs, ours, mib in pairs),
    )


def _apart(work: Workload) -> Part:
    """Both ends of the sweep, without the machine as its bound."""
    ends = (Ours(SWEEP[0]), Ours(SWEEP[-1], waves=SWEEP[-1] // AT_ONCE))
    return Part("sweep-apart", (Experiment(APART, work, ends, 3, True, SWEEP_MIB["ours"]),))


def _sweep(work: Workload) -> Part:
    ours, papers = tuple(map(Ours, SWEEP)), tuple(map(Paper, SWEEP))
    return Part(
        "sweep",
        (
            Experiment(GROWTH, work, ours, 3, True, SWEEP_MIB["ours"]),
            Experiment(GROWTH, work, papers, 3, True, SWEEP_MIB["paper"]),
        ),
    )
