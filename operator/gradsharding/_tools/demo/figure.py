"""Plot the demo's test accuracy by round."""

from __future__ import annotations

from typing import TYPE_CHECKING

from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine
from matplotlib.ticker import MaxNLocator, PercentFormatter

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from matplotlib.axes import Axes

    from gradsharding._tools.demo.federation import Accuracies

INK = "#1f2430"
MUTED = "#5b6472"
GRID = "#e6e8ec"
BLUE = "#0b62a8"
ORANGE = "#c8500a"
GREY = "#7a828e"
GREEN = "#1b7f4d"
PURPLE = "#7a4fa3"
RED = "#a8123e"
"""Color-blind safe. Markers and line styles distinguish the curves in print."""


def draw(
    path: Path, rounds: Sequence[Accuracies], clients: int, largest_examples: int, all_examples: int
) -> None:
    """Plot federated, centralized and single-client accuracy to a PNG file."""
    figure, axes = _frame(
        f"Federated training of {clients} clients with non-IID data",
        "Test accuracy on scikit-learn's digits, with the same number of epochs per round.",
        len(rounds),
    )
    x = range(1, len(rounds) + 1)
    for values, label, colour, style, marker in (
        (
            [accuracies.central for accuracies in rounds],
            f"Centralized: all {all_examples:,} examples",
            GREY,
            (0, (5, 2)),
            "s",
        ),
        (
            [accuracies.federated for accuracies in rounds],
            f"Federated: {clients} clients, averaged by GradsSharding",
            BLUE,
            "-",
            "o",
        ),
        (
            [accuracies.alone for accuracies in rounds],
            f"Alone: the largest client, {largest_examples} examples",
            ORANGE,
            "-.",
            "^",
        ),
    ):
        prominent = colour == BLUE
        axes.plot(
            x, values, label=label, color=colour, linestyle=style, marker=marker, clip_on=False,
            linewidth=2.6 if prominent else 1.7, markersize=6 if prominent else 4.5, zorder=4 if prominent else 3,
        )  # fmt: skip
    last = rounds[-1]
    for value, colour, y in zip(
        (last.central, last.federated, last.alone),
        (GREY, BLUE, ORANGE),
        spread_labels([last.central, last.federated, last.alone], 0.045),
        strict=True,
    ):
        _label(axes, value, (len(rounds), y), colour)
    axes.legend(
        loc="lower right",
        frameon=False,
        fontsize=10.5,
        labelcolor=INK,
        handlelength=3.2,
        borderaxespad=0.8,
    )
    figure.savefig(path)


def draw_attack(path: Path, curves: Mapping[str, Sequence[float]], subtitle: str) -> None:
    """Plot each method's accuracy under attack to a PNG file."""
    rounds = max(map(len, curves.values()))
    figure, axes = _frame("Robustness against malicious clients, by method", subtitle, rounds)
    styles = zip(
        (GREY, ORANGE, BLUE, GREEN, PURPLE, RED),
        ((0, (5, 2)), "-.", "-", "--", ":", (0, (3, 1, 1, 1))),
        "s^oDvP",
        strict=True,
    )
    lasts = spread_labels([values[-1] for values in curves.values()], 0.05)
    for (name, values), (colour, line, marker), height in zip(
        curves.items(), styles, lasts, strict=False
    ):
        axes.plot(
            range(1, len(values) + 1), values, label=name, color=colour, linestyle=line, marker=marker,
            clip_on=False, linewidth=2.0, markersize=5,
        )  # fmt: skip
        _label(axes, values[-1], (len(values), height), colour)
    figure.legend(
        loc="outside lower center",
        ncols=3,
        frameon=False,
        fontsize=10.5,
        labelcolor=INK,
        handlelength=3.2,
    )
    figure.savefig(path)


def _frame(title: str, subtitle: str, rounds: int) -> tuple[Figure, Axes]:
    """Create an empty plot with the axis labels and styling shared by both plots."""
    margins = ConstrainedLayoutEngine(rect=(0.012, 0.015, 0.976, 0.97))
    figure = Figure(figsize=(8.6, 5.0), dpi=160, layout=margins)
    axes = figure.add_subplot()
    axes.set_title(title, loc="left", fontsize=14, fontweight="bold", color=INK, pad=26)
    axes.text(0, 1.025, subtitle, transform=axes.transAxes, fontsize=10, color=MUTED, va="bottom")
    axes.set_xlabel("Round", color=MUTED, fontsize=10.5)
    axes.set_ylabel("Test accuracy", color=MUTED, fontsize=10.5)
    axes.set_ylim(0, 1)
    axes.set_xlim(0.8, max(rounds, 2) + 0.05)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, nbins=12))
    axes.yaxis.set_major_formatter(PercentFormatter(1.0))
    axes.grid(axis="y", color=GRID, linewidth=1)
    axes.set_axisbelow(True)
    for side in ("top", "right", "left"):
        axes.spines[side].set_visible(False)
    axes.spines["bottom"].set_color(GRID)
    axes.tick_params(length=0, colors=MUTED, labelsize=10)
    return figure, axes


def _label(axes: Axes, accuracy: float, position: tuple[int, float], colour: str) -> None:
    """Write a curve's final accuracy to the right of a position."""
    axes.annotate(
        f"{accuracy:.1%}", position, xytext=(10, 0), textcoords="offset points", va="center",
        color=colour, fontsize=10.5, fontweight="bold", annotation_clip=False,
    )  # fmt: skip


def spread_labels(values: Sequence[float], distance: float) -> list[float]:
    """Position labels near their values, in order and at least ``distance`` apart.

    Labels that would overlap are spread evenly around their midpoint.
    """
    order = sorted(range(len(values)), key=lambda index: values[index])
    groups: list[list[int]] = []
    for index in order:
        groups.append([index])
        while (
            len(groups) > 1
            and _place(values, groups[-1], distance)[0] - _place(values, groups[-2], distance)[-1]
            < distance
        ):
            last = groups.pop()
            groups[-1] += last
    heights = [0.0] * len(values)
    for group in groups:
        for index, height in zip(group, _place(values, group, distance), strict=True):
            heights[index] = height
    return heights


def _place(values: Sequence[float], group: Sequence[int], distance: float) -> list[float]:
    middle = sum(values[index] for index in group) / len(group)
    return [middle + (rank - (len(group) - 1) / 2) * distance for rank in range(len(group))]
