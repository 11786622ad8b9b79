"""Coordinate one round, and report the CPU time of this process and of its reducers."""

from __future__ import annotations

import time
from resource import RUSAGE_CHILDREN, getrusage
from typing import TYPE_CHECKING, Any

from process import respond

from gradsharding import sdk

if TYPE_CHECKING:
    from collections.abc import Mapping


def coordinate(resource: Mapping[str, Any]) -> dict[str, Any]:
    """Run the round of an AggregationRound document."""
    result = sdk.run_round(resource)
    children = getrusage(RUSAGE_CHILDREN)
    return {
        "cpu_seconds": time.process_time(),
        "participants": len(result.participants),
        "attempts": result.manifest["attempts"],
        "reducer_cpu_seconds": children.ru_utime + children.ru_stime,
    }


if __name__ == "__main__":
    respond(coordinate)
