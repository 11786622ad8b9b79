"""List the systems under comparison and describe the shape of their rounds."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from baselines.ours import GradsSharding
from baselines.systems import Paper, Server, SharedLifl, Tree

if TYPE_CHECKING:
    from collections.abc import Sequence

    from harness.updates import Workload

SHARDS = 4


def all_systems(pythons: Sequence[str]) -> tuple[Any, ...]:
    """Return every system, including Flower and NVFlare if ``pythons`` names them."""
    return (
        GradsSharding(SHARDS),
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


def distinct_systems(systems: Sequence[Any], work: Workload) -> tuple[Any, ...]:
    """Drop LIFL's tree variants if, with so few clients, they equal λ-FL's."""
    shapes = {
        kind: [
            [len(call.sources) for call in level] for level in Tree(kind, "full").levels(work, "")
        ]
        for kind in ("tree", "lifl")
    }
    is_one = shapes["lifl"] == shapes["tree"]
    return tuple(s for s in systems if not (is_one and isinstance(s, Tree) and s.kind == "lifl"))


def form_of(system: Any) -> str:
    """Return the update format that a system reads."""
    if isinstance(system, Paper):
        return f"shards-{system.shards}"
    whole = isinstance(system, Tree | SharedLifl) or system.name == "server"
    return "whole" if whole else "updates"
