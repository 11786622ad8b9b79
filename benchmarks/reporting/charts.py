"""Draw the charts of the benchmark pages."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

from reporting.formatting import label

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

_HIGHLIGHT = "#1f6f8b"
_DASHES = ("-", "--", "-.", ":", (0, (5, 1, 1, 1, 1, 1)), (0, (1, 3)))


def cost_by_size(file: Path, costs: Mapping[int, Mapping[str, float]]) -> None:
    """Plot each system's cost over the model size in MiB."""
    systems = next(iter(costs.values()))
    axes = _lines(list(costs), {name: [row[name] for row in costs.values()] for name in systems})
    axes.set(
        xscale="log", yscale="log", xlabel="Model size (MiB)", ylabel="Modeled $ per 1,000 rounds"
    )
    axes.minorticks_off()
    axes.set_xticks(list(costs), [str(size) for size in costs])
    axes.set_yticks(ticks := [0.2, 0.5, 1, 2, 5, 10], [f"{tick:g}" for tick in ticks])
    _save(axes, file)


def accuracy_by_round(file: Path, curves: Mapping[str, Sequence[float]]) -> None:
    """Plot each system's test accuracy over the rounds."""
    rounds = range(1, len(next(iter(curves.values()))) + 1)
    axes = _lines(
        rounds, {name: [100 * value for value in curve] for name, curve in curves.items()}
    )
    axes.set(xlabel="Round", ylabel="Test accuracy (%)")
    _save(axes, file)


def loss_by_bytes(file: Path, curves: Mapping[str, Sequence[Mapping[str, float]]]) -> None:
    """Plot each series' held-out loss over the bytes that one client has transferred."""
    axes = _axes()
    for (name, points), marker in zip(curves.items(), itertools.cycle("os^")):
        gigabytes = [(point["uploaded"] + point["downloaded"]) / 1e9 for point in points]
        axes.plot(gigabytes, [point["loss"] for point in points], label=name, marker=marker, ms=4)
    axes.set(xlabel="GB per client, uploaded and downloaded", ylabel="Held-out loss")
    _save(axes, file)


def _axes() -> Any:
    from matplotlib.figure import Figure  # Slow to import, and most commands draw nothing.

    return Figure(figsize=(7, 4), layout="tight").subplots()


def _lines(x: Sequence[int], lines: Mapping[str, Sequence[float]]) -> Any:
    axes = _axes()
    dashes = itertools.cycle(_DASHES)
    for name, y in lines.items():
        if name.startswith("ours"):  # Wide and translucent, so that overlapping lines stay visible.
            axes.plot(x, y, label=label(name), color=_HIGHLIGHT, linewidth=5, alpha=0.5)
        else:
            axes.plot(x, y, label=label(name), linestyle=next(dashes), linewidth=1.2)
    return axes


def _save(axes: Any, file: Path) -> None:
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)
    axes.figure.savefig(file, dpi=130, metadata={"Software": None})
