"""The largest model that each system averages under each cap, by what its functions hold."""

from __future__ import annotations

from benchmarks_tables import paragraph, table
from crossover import CLIENTS, MIB, OURS, PAPER
from held import RUNTIME_MIB, models_held

from gradsharding.errors import RoundFailed
from gradsharding.planning.sizes import choose

CAPS = (128, 256, 512, 1024, 1769, 3008, 10_240)
_MANY_SHARDS = 10_000
"""So that time is no matter: each function writes a part."""

_ROWS = {
    PAPER: PAPER,
    f"paper M={_MANY_SHARDS:,}": f"paper M={_MANY_SHARDS}",
    "tree and lifl published": "tree published",
    "tree and lifl full": "tree full",
    **{name: name for name in ("lifl shared", "server", "flower", "nvflare")},
}
"""For which system each row stands."""

_LARGEST_OBJECT = 5 << 40
_HEADER_BYTES = 16 << 10


def largest(models: float, cap_mib: int) -> int:
    """In MiB, of a function that holds so many models of that size."""
    return max(0, round((cap_mib - RUNTIME_MIB) / models))


def largest_of_ours(cap_mib: int) -> int:
    """In MiB, as the planner says: S3 takes 10,000 parts, and a function holds one."""
    fits, fits_not = 1, (_LARGEST_OBJECT >> 20) + 1
    while fits_not - fits > 1:
        middle = (fits + fits_not) // 2
        if _is_planned(cap_mib, middle * MIB):
            fits = middle
        else:
            fits_not = middle
    return fits


def _is_planned(cap_mib: int, size: int) -> bool:
    try:
        choose(
            cap_mib,
            size=size,
            header_bytes=_HEADER_BYTES,
            shards=_MANY_SHARDS,
            sources=CLIENTS,
            timeout_seconds=900,
        )
    except RoundFailed:
        return False
    return True


def section() -> str:
    """What the page says."""
    rows = [[f"**{OURS.partition(' ')[0]}**", *(f"{largest_of_ours(cap):,}" for cap in CAPS)]]
    rows += [
        [name, *(f"{largest(models_held(system, CLIENTS), cap):,}" for cap in CAPS)]
        for name, system in _ROWS.items()
    ]
    return "\n\n".join(
        [
            f"## The largest model under each cap: N={CLIENTS}, calculated",
            paragraph(
                "In MiB, whatever the time: Lambda's 900 s are left aside for all of them. Ours is what the planner takes: a "
                f"function holds a part of the output, of which S3 takes 10,000, and one object has 5 TiB at most. Of the "
                f"others, the number of models that a function holds at a time, and {RUNTIME_MIB} MiB for its runtime, "
                "which give every cap that was measured above. The streamed trees "
                "are not here: they hold as little as ours, and one function has to read whole models, which no more functions "
                "make faster."
            ),
            table(["a function's memory, MiB", *(f"{cap:,}" for cap in CAPS)], rows),
        ]
    )
