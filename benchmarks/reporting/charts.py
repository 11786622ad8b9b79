"""Draw the charts of the benchmark pages."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

from reporting.formatting import label

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from analysis.comparison import Cap
    from analysis.table_rows import ModelRows, Row

_HIGHLIGHT = "#1f6f8b"
_BASELINE = "#a9b3bc"
_LOSSY = "#7cc0d6"


def four_models(file: Path, models: Mapping[str, ModelRows]) -> None:
    """Draw our time and cost beside the paper's, largest model first and each on its own scale."""
    panels = {model.title: _compared(model) for model in reversed(models.values()) if model.rows}
    heights = [len(bars) for bars in panels.values()]
    figure = _figure(0.2 * sum(heights) + 0.5 * len(panels), width=8)
    grid = figure.subplots(len(panels), 2, sharey="row", squeeze=False, height_ratios=heights)
    for (time, cost), (title, bars) in zip(grid, panels.items(), strict=True):
        _model_bars(time, cost, bars)
        time.set_title(f"{title}: time", loc="left", fontsize=9, weight="bold")
        cost.set_title("Cost of 1,000 rounds", loc="left", fontsize=9, weight="bold")
    _write(figure, file)


def _compared(model: ModelRows) -> list[tuple[str, str, Row]]:
    """Return the name, color and row of each bar, all from one run."""
    rows = model.current
    least = rows.get("paper-our-shards")
    best = model.best_paper
    bars = [
        ("Paper, least memory", _BASELINE, None if least == best else least),
        ("Paper, best size", _BASELINE, best),
        ("GradsSharding", _HIGHLIGHT, rows.get("ours")),
        ("with Int8 (lossy)", _LOSSY, rows.get("ours-int8")),
        ("with Int1 (lossy)", _LOSSY, rows.get("ours-int1")),
    ]
    return [(name, color, row) for name, color, row in bars if row]


def _model_bars(time: Any, cost: Any, bars: Sequence[tuple[str, str, Row]]) -> None:
    for name, color, row in bars:
        bar = time.barh(name, row.seconds, color=color)
        caption = (
            f"{row.seconds:.1f} s, {row.functions} \N{MULTIPLICATION SIGN} {row.memory_mib:,} MiB"
        )
        time.bar_label(bar, [caption], padding=4, fontsize=9)
        bar = cost.barh(name, row.total_usd, color=color)
        cost.bar_label(bar, [f"${row.total_usd:.2f}"], padding=4, fontsize=9)
    time.invert_yaxis()
    # Room for the longest bars' captions.
    time.margins(x=1)
    cost.margins(x=0.25)
    for axes in (time, cost):
        axes.set_xticks([])
        axes.tick_params(length=0, labelsize=9)
        axes.spines[["top", "right", "bottom"]].set_visible(False)


def memory_by_system(file: Path, work: str, caps: Mapping[str, Cap]) -> None:
    """Draw each system's largest process on one workload."""
    bars = {
        system: (cap.peak / 1e6, f"{cap.peak / 1e6:,.0f} MB") if cap.peak else (0, "out of memory")
        for system, cap in caps.items()
    }
    axes = _figure(3).subplots()
    _bars(axes, work, bars)
    axes.set_xlabel("Largest process (MB)")
    _write(axes.figure, file)


def accuracy_beside_published(file: Path, results: Mapping[str, Any]) -> None:
    """Plot the test accuracy over the rounds, and NIID-Bench's result as a level."""
    trained = results["curve"][1:]  # The initial model only guesses, and would flatten the rest.
    rounds = [point["round"] for point in trained]
    percent = [100 * point["accuracy"] for point in trained]
    published = 100 * results["published"]["niid_bench"]
    axes = _axes()
    axes.plot(rounds, percent, label="GradsSharding", color=_HIGHLIGHT, marker="o", ms=3)
    axes.axhline(published, label="NIID-Bench's result", color="black", linestyle="--", linewidth=1)
    axes.set(xlabel="Round", ylabel="Test accuracy (%)")
    _save(axes, file)


def accuracy_by_time(file: Path, policies: Mapping[str, Mapping[str, Any]]) -> None:
    """Plot the held-out accuracy of each policy's models over the wall-clock time."""
    axes = _axes()
    for policy, marker in zip(policies.values(), itertools.cycle("os^vD")):
        seconds, accuracy = zip(*policy["curve"], strict=True)
        percent = [100 * value for value in accuracy]
        axes.plot(seconds, percent, label=policy["label"], marker=marker, ms=3, linewidth=1.2)
    axes.set(xlabel="Time (s)", ylabel="Held-out accuracy (%)", ylim=(60, 100))
    _save(axes, file)


def loss_by_bytes(file: Path, curves: Mapping[str, Sequence[Mapping[str, float]]]) -> None:
    """Plot each series' held-out loss over the bytes that one client has transferred."""
    axes = _axes()
    for (name, points), marker in zip(curves.items(), itertools.cycle("os^D")):
        gigabytes = [(point["uploaded"] + point["downloaded"]) / 1e9 for point in points]
        axes.plot(gigabytes, [point["loss"] for point in points], label=name, marker=marker, ms=4)
    axes.set(xlabel="GB per client, uploaded and downloaded", ylabel="Held-out loss")
    _save(axes, file)


def _figure(height: float, width: float = 7) -> Any:
    from matplotlib.figure import Figure  # Slow to import, and most commands draw nothing.

    return Figure(figsize=(width, height), layout="tight")


def _axes() -> Any:
    return _figure(4).subplots()


def _bars(axes: Any, title: str, bars: Mapping[str, tuple[float, str]]) -> None:
    """Draw a value and its caption for each system, smallest first. Systems with 0 come last."""
    systems = sorted(bars, key=lambda system: bars[system][0] or float("inf"))
    drawn = axes.barh(
        [label(system) for system in systems],
        [bars[system][0] for system in systems],
        color=[_HIGHLIGHT if system.startswith("ours") else _BASELINE for system in systems],
    )
    axes.bar_label(drawn, [bars[system][1] for system in systems], padding=4)
    axes.set_title(title, loc="left")
    axes.margins(x=0.28)  # Room for the longest bar's caption.
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)


def _save(axes: Any, file: Path) -> None:
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)
    _write(axes.figure, file)


def _write(figure: Any, file: Path) -> None:
    figure.savefig(file, dpi=130, metadata={"Software": None})
