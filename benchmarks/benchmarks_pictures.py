"""The pictures of ``docs/benchmarks.md``."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

import matplotlib as mpl

mpl.use("Agg")

import matplotlib.pyplot as plt
from matplotlib.ticker import FormatStrFormatter, LogLocator, MaxNLocator, NullLocator

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

OURS, THEIRS = "#1f6f8b", "#b8b8b8"


def bars(file: Path, values: Mapping[str, float], what: str, log: bool = False) -> None:
    """One bar for each system, ours in a colour."""
    figure, axes = plt.subplots(figsize=(7, 0.6 + 0.32 * len(values)))
    names = list(reversed(values))
    colours = [OURS if name.startswith("ours") else THEIRS for name in names]
    drawn = axes.barh(names, [values[name] for name in names], color=colours)
    labels = [format(values[name], ",.0f" if values[name] >= 100 else ".3g") for name in names]
    axes.bar_label(drawn, labels, padding=3, fontsize=8)
    axes.set_xlabel(what)
    if log:
        axes.set_xscale("log", base=2)
        axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.margins(x=0.12)
    axes.spines[["top", "right"]].set_visible(False)
    _save(figure, file)


def lines(file: Path, rows: Mapping[str, Mapping[int, float]], across: str, up: str) -> None:
    """One line for each row; both axes double."""
    figure, axes = plt.subplots(figsize=(6, 4))
    for name, points in rows.items():
        style = {"ls": ":", "color": "black", "lw": 1} if name == "ideal" else {"marker": "o"}
        order = sorted(points)
        axes.plot(order, [points[x] for x in order], label=name, **style)
    axes.set_xscale("log", base=2)
    axes.set_yscale("log", base=2)
    ticks = sorted({x for points in rows.values() for x in points})
    axes.set_xticks(ticks, [str(x) for x in ticks])
    axes.set_yticks(ticks, [str(x) for x in ticks])
    axes.set_xlabel(across)
    axes.set_ylabel(up)
    axes.legend()
    axes.grid(alpha=0.3)
    _save(figure, file)


def dollars_by_size(file: Path, rows: Mapping[str, Mapping[float, float]]) -> None:
    """One line for each system, over the size of the model in MiB; ours in a colour."""
    figure, axes = plt.subplots(figsize=(7, 4.5))
    dashes = iter(("-", "--", "-.", ":", (0, (5, 1, 1, 1, 1, 1))))
    for name, points in rows.items():
        ours = name.startswith("ours")
        style = {"color": OURS, "lw": 2.5} if ours else {"color": "#707070", "ls": next(dashes)}
        axes.plot(list(points), list(points.values()), label=name, marker="o", ms=4, **style)
    axes.set_xscale("log", base=2)
    axes.set_yscale("log")
    sizes = next(iter(rows.values()))
    axes.set_xticks(list(sizes), [f"{size:.0f}" for size in sizes])
    axes.minorticks_off()
    axes.set_yticks(ticks := [0.2, 0.5, 1, 2, 5, 10], [f"{tick:g}" for tick in ticks])
    axes.set_xlabel("MiB of the model")
    axes.set_ylabel("$ for 1,000 rounds on Lambda, modelled")
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)
    _save(figure, file)


def curves(file: Path, rows: Mapping[str, Sequence[float]]) -> None:
    """Accuracy by round, one line for each system; ours in a colour, wide and below the others, since
    the lines lie on each other."""
    figure, axes = plt.subplots(figsize=(7, 4))
    dashes = itertools.cycle(("-", "--", "-.", ":", (0, (5, 1, 1, 1, 1, 1)), (0, (1, 3))))
    for name, points in rows.items():
        ours = name.startswith("ours")
        style = {"color": OURS, "lw": 6, "alpha": 0.5} if ours else {"ls": next(dashes), "lw": 1.2}
        axes.plot(range(1, len(points) + 1), [100 * p for p in points], label=name, **style)
    axes.set_xlabel("round")
    axes.set_ylabel("% of the test's digits found")
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)
    _save(figure, file)


def growth(file: Path, rows: Mapping[str, Mapping[int, float]], across: str) -> None:
    """Time to the left, memory to the right: each row is a panel or, of seconds, shares the first."""
    figure, (left, right) = plt.subplots(1, 2, figsize=(8, 3.4))
    for name, points in rows.items():
        time = "seconds" in name
        axes = left if time else right
        order = sorted(points)
        ours = {"color": OURS} if name.startswith(("CPU", "MB")) else {"color": THEIRS}
        axes.plot(order, [points[at] for at in order], label=name, marker="o", ms=4, **ours)
        axes.set_xscale("log", base=10)
        axes.set_xticks(order, [f"{at:,}" for at in order])
        axes.minorticks_off()
        axes.set_xlabel(across)
        axes.grid(alpha=0.3)
        axes.legend(fontsize=8)
    left.set_yscale("log", base=10)
    left.yaxis.set_major_locator(LogLocator(10, subs=(1, 2, 5)))
    left.yaxis.set_major_formatter(FormatStrFormatter("%g"))
    left.yaxis.set_minor_locator(NullLocator())
    right.set_ylim(bottom=0)
    _save(figure, file)


def timelines(file: Path, rows: Mapping[str, Sequence[Mapping[str, Any]]]) -> None:
    """A panel for each round: pods that are there and ready, and shards that are done, by the second."""
    figure, panels = plt.subplots(1, len(rows), figsize=(9, 3.2), sharey=True)
    for axes, (name, seen) in zip(panels, rows.items(), strict=True):
        seconds = [look["seconds"] for look in seen]
        for what, style in (
            ("pods", {"color": THEIRS}),
            ("ready", {"color": "#707070", "ls": "--"}),
            ("shards", {"color": OURS, "lw": 2.5}),
        ):
            label = {"pods": "pods", "ready": "of them ready", "shards": "shards done"}[what]
            axes.step(seconds, [look[what] for look in seen], where="post", label=label, **style)
        axes.set_title(f"{name}: {seconds[-1]:.1f} s", fontsize=10)
        axes.set_xlabel("seconds after kubectl apply")
        axes.set_xlim(left=0)
        axes.yaxis.set_major_locator(MaxNLocator(integer=True))
        axes.grid(alpha=0.3)
    panels[0].legend(fontsize=8)
    _save(figure, file)


def _save(figure: plt.Figure, file: Path) -> None:
    figure.tight_layout()
    figure.savefig(file, dpi=130, metadata={"Software": None})
    plt.close(figure)
