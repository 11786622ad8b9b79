"""What the side-by-side benchmarks measure: which systems run which workload with how much memory.

One ``Trial`` is one round of one system. Trials of one experiment are run in turns, repeat by
repeat, so that a noisy neighbour hits every system alike.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import layouts
from ours import Ours
from systems import Paper, Server, SharedLifl, Tree
from updates import Workload

if TYPE_CHECKING:
    from collections.abc import Sequence

SHARDS = 4
FEW_SHARDS = 2
"""With these a small model is compared once more: each function asks for every update."""

AMPLE_MIB = 10_240
"""What every system finishes in: the most that Lambda gives."""

CAPS = (128, 192, 256, 384, 512, 768, 1024, 1769, 2048, 3008, 4096, 10_240)
"""In MiB: where the smallest cap is looked for."""

GARBAGE_BYTES = 10 * 10**9
"""Of outputs that are gone but whose disk space is not: above it the bucket is made anew."""

SPEED, CEILING, COST, GROWTH, ALIKE = "speed", "ceiling", "cost", "sweep", "alike"
APART = "apart"
"""Rounds whose functions run a few at a time, and are timed as if all had begun together."""

UPLOAD = "upload"
"""No round, but the writing of one form of all updates, which is kept for estimates. Its system is
the form."""


@dataclass(frozen=True)
class Experiment:
    """Systems on one workload. ``limited``: with Lambda's limits. ``memory_mib`` None: for each
    system the smallest cap under which it has finished in this run."""

    name: str
    work: Workload
    systems: tuple[Any, ...]
    repeats: int
    limited: bool
    memory_mib: int | None

    @property
    def key(self) -> str:
        """Under which its trials are kept."""
        return f"{self.name}: {self.work.name}"


def all_systems(pythons: Sequence[str]) -> tuple[Any, ...]:
    """Every system; Flower and NVFlare where they have an interpreter."""
    return (
        Ours(SHARDS),
        Paper(SHARDS),
        *(
            Tree(kind, variant)
            for kind in ("tree", "lifl")
            for variant in ("published", "full", "streamed")
        ),
        SharedLifl(),
        Server("server"),
        *(Server(name) for name in ("flower", "nvflare") if name in pythons),
    )


def unlike(systems: Sequence[Any], work: Workload) -> tuple[Any, ...]:
    """Those that differ with so many clients: with few of them LIFL's levels are the tree's."""
    shapes = {
        kind: [
            [len(call.sources) for call in level] for level in Tree(kind, "full").levels(work, "")
        ]
        for kind in ("tree", "lifl")
    }
    is_one = shapes["lifl"] == shapes["tree"]
    return tuple(s for s in systems if not (is_one and isinstance(s, Tree) and s.kind == "lifl"))


def form_of(system: Any) -> str:
    """In which form a system reads the updates."""
    if isinstance(system, Paper):
        return f"shards-{system.shards}"
    whole = isinstance(system, Tree | SharedLifl) or system.name == "server"
    return "whole" if whole else "updates"


def on_lambda(systems: Sequence[Any]) -> tuple[Any, ...]:
    """Those whose functions could run there: each call on its own, nothing shared but the store."""
    return tuple(s for s in systems if not isinstance(s, SharedLifl | Server))


def plan(quick: bool, pythons: Sequence[str]) -> list[Experiment]:
    """What ``make bench`` measures, in order."""
    everyone = all_systems(pythons)
    few = Workload(layouts.resnet18(), 4, "resnet-4")
    crowd = Workload(layouts.resnet18(), 20, "resnet-20")
    large = Workload(layouts.vgg16(), 4, "vgg-4")
    if quick:
        two = (Ours(SHARDS), Tree("tree", "published"))
        return [
            Experiment(SPEED, few, unlike(everyone, few), 3, False, AMPLE_MIB),
            Experiment(CEILING, few, two, 1, False, None),
            Experiment(COST, few, two, 3, True, None),
        ]
    # LIFL's two kinder variants differ from the tree's by a level more; their speed is shown. What
    # is compared without a goal runs once: a streamed tree takes minutes on so little processor.
    billed = [s for s in on_lambda(everyone) if s.name not in ("lifl full", "lifl streamed")]
    rivals = [s for s in billed if s.name.startswith(("ours", "paper", "tree published"))]
    others = [s for s in billed if s not in rivals]
    distinct = unlike(everyone, large)
    fewer = Ours(FEW_SHARDS)
    # By workload, since its upload takes as long as many trials; without limits first, which says
    # where a smallest cap may be.
    return [
        Experiment(SPEED, crowd, everyone, 3, False, AMPLE_MIB),
        Experiment(CEILING, crowd, (*everyone, fewer), 1, False, None),
        Experiment(COST, crowd, (*rivals, fewer), 3, True, None),
        Experiment(COST, crowd, tuple(others), 1, True, None),
        Experiment(SPEED, large, distinct, 3, False, AMPLE_MIB),
        Experiment(CEILING, large, distinct, 1, False, None),
        Experiment(COST, large, tuple(rivals), 3, True, None),
        Experiment(COST, large, unlike(others, large), 1, True, None),
    ]


@dataclass(frozen=True)
class Trial:
    """One round of one system, as it is kept. Seconds are wall seconds, sizes bytes."""

    experiment: str
    work: str
    system: str
    memory_mib: int
    repeat: int
    oom: bool
    seconds: float = 0.0
    gb_seconds: float = 0.0
    calls: int = 0
    peak_at_once: int = 0
    largest_peak: int = 0
    gets: int = 0
    puts: int = 0
    bytes_out: int = 0
    bytes_in: int = 0
    error: float = 0.0
    """The largest absolute difference from the mean in float64."""
    load: float | None = None
    """Of the machine before the trial, over a minute; None: it was not looked at."""
    store_cpu_seconds: float | None = None
    """What the store took of the processors that it shares with the functions; None: likewise."""
