"""Draw the charts of the benchmark pages."""

from __future__ import annotations

import itertools
from statistics import median
from typing import TYPE_CHECKING, Any

from analysis.table_cells import DEFAULT_MIB, MAX_MIB, TREES
from reporting.formatting import label

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from analysis.table_rows import ModelRows, Row

_HIGHLIGHT = "#1f6f8b"
_BASELINE = "#a9b3bc"
_RIVAL = "#c8641b"


def cost_by_time(file: Path, models: Sequence[ModelRows]) -> None:
    """Plot the cost of every system's settings against their time, with a panel for each model."""
    figure = _figure(4.4, width=4.6 * len(models))
    (panels,) = figure.subplots(1, len(models), squeeze=False)
    for axes, model in zip(panels, models, strict=True):
        _settings(axes, model)
        axes.set_title(model.title, loc="left", weight="bold")
        axes.set(xscale="log", yscale="log", xlabel="Seconds per round")
        _plain_ticks(axes)
        axes.margins(0.1)
        axes.grid(alpha=0.3)
    panels[0].set_ylabel("$ per 1,000 rounds")
    figure.set_layout_engine("constrained")
    figure.legend(
        *panels[0].get_legend_handles_labels(),
        title="Numbers count the functions at each end of a curve. Lower left is better.",
        loc="outside lower center",
        ncols=4,
        fontsize=8,
        frameon=False,
    )
    _write(figure, file)


def _settings(axes: Any, model: ModelRows) -> None:
    for system, color in (("ours", _HIGHLIGHT), ("paper", _RIVAL)):
        limits = model.limits(system)
        recommended = [model.recommended(system, limit) for limit in limits]
        _curve(axes, recommended, f"{label(system)}, recommended memory", "o-", color)
        small = [model.small(system, limit) for limit in limits]
        size = f"{DEFAULT_MIB} MiB" if system == "ours" else "least memory"
        _curve(axes, small, f"{label(system)}, {size}", ".--", color)
    tried = [(row.seconds, row.total_usd) for row in model.of("paper")]
    axes.scatter(*zip(*tried, strict=True), marker="+", color=_RIVAL, label="Paper, other memory")
    for system, marker in zip(TREES, "^s", strict=True):
        _curve(axes, model.of(system), label(system), marker, "dimgray")
    if model.tree_mib > MAX_MIB:
        note = f"λ-FL and LIFL do not fit Lambda:\nthey need {model.tree_mib:,} MiB."
        axes.text(0.96, 0.98, note, transform=axes.transAxes, ha="right", va="top", color="dimgray")


def _curve(axes: Any, cells: Sequence[Row | None], name: str, style: str, color: str) -> None:
    rows = [row for row in cells if row]
    seconds = [row.seconds for row in rows]
    axes.plot(seconds, [row.total_usd for row in rows], style, label=name, color=color)
    offset = (-8, -12) if style.endswith("--") else (3, 5)
    ends = [row for row in rows if row in (rows[0], rows[-1])]
    for row in ends:
        point = (row.seconds, row.total_usd)
        axes.annotate(row.functions, point, offset, textcoords="offset points", size=8, color=color)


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
