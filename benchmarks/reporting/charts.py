"""Draw the charts of the benchmark pages."""

from __future__ import annotations

import itertools
from statistics import median
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path


_HIGHLIGHT = "#1f6f8b"
_BASELINE = "#a9b3bc"


def _plain_ticks(axes: Any) -> None:
    from matplotlib.ticker import LogLocator

    axes.minorticks_off()
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(LogLocator(subs=(1, 2, 3, 5)))
        axis.set_major_formatter("{x:g}")


def time_by_shards(file: Path, rounds: Sequence[Mapping[str, Any]]) -> None:
    """Plot a round's time for each number of shards, beside that of a perfect speedup."""
    shards = [row["shards"] for row in rounds]
    seconds = [median(row["seconds"]) for row in rounds]
    perfect = [seconds[0] / count for count in shards]
    axes = _figure(3.5).subplots()
    axes.plot(shards, seconds, label="Measured, on throttled links", color=_HIGHLIGHT, marker="o")
    axes.plot(shards, perfect, label="Perfect speedup", color=_BASELINE, linestyle="--")
    for point in zip(shards, seconds, strict=True):
        axes.annotate(f"{point[1]:.3g} s", point, (5, 5), textcoords="offset points", size=8)
    axes.set(xscale="log", yscale="log", xlabel="Shards", ylabel="Seconds per round")
    _plain_ticks(axes)
    axes.set_xticks(shards)
    axes.margins(0.1)
    _save(axes, file)


def loss_by_bytes(file: Path, curves: Mapping[str, Sequence[Mapping[str, float]]]) -> None:
    """Plot each series' held-out loss over the bytes that one client has transferred."""
    axes = _figure(4).subplots()
    for (name, points), marker in zip(curves.items(), itertools.cycle("os^D")):
        gigabytes = [(point["uploaded"] + point["downloaded"]) / 1e9 for point in points]
        axes.plot(gigabytes, [point["loss"] for point in points], label=name, marker=marker, ms=4)
    axes.set(xlabel="GB per client, uploaded and downloaded", ylabel="Held-out loss")
    _save(axes, file)


def _figure(height: float, width: float = 7) -> Any:
    from matplotlib.figure import Figure  # Slow to import, and most commands draw nothing.

    return Figure(figsize=(width, height), layout="tight")


def _save(axes: Any, file: Path) -> None:
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)
    _write(axes.figure, file)


def _write(figure: Any, file: Path) -> None:
    figure.savefig(file, dpi=130, metadata={"Software": None})
