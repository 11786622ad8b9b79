"""Lay out charts with one value per round, in SVG coordinates."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

LEFT, RIGHT, TOP, BOTTOM = 66, 470, 12, 170
"""The edges of the plot area."""

LINE_HEIGHT = 12
CHARACTER_WIDTH = 8
LABEL_LEFT = RIGHT + 18
MAX_LABEL = 20
"""The curves' labels stand to the right of the plot area. Longer names are shortened."""

MAX_MARKS = 1000
"""A chart with more points than this draws only the extremes of each column of pixels."""

COLORS = 12
"""``chart_page.css.j2`` defines the classes ``c0`` to ``c11``."""


class Point(NamedTuple):
    """The position and tooltip of one round's value."""

    round: int
    x: float
    y: float
    tooltip: str


@dataclass(frozen=True, slots=True)
class Chart:
    """A chart. Ticks are (position, label) pairs, and ``slot`` is the width of one round."""

    title: str
    points: list[Point]
    x_ticks: list[tuple[float, int]]
    y_ticks: list[tuple[float, str]]
    slot: float
    rounds: range

    def marks(self, best: int | None = None) -> list[Point]:
        """Choose the points that get a dot or a bar. They include outliers and the ``best`` round."""
        if len(self.points) <= MAX_MARKS:
            return self.points
        marks = {self.points[0], self.points[-1]}
        marks |= {point for point in self.points if point.round == best}
        for _, column in groupby(self.points, key=lambda point: int(point.x)):
            by_height = sorted(column, key=lambda point: point.y)
            marks |= {by_height[0], by_height[-1]}
        return sorted(marks)

    @property
    def mark_width(self) -> float:
        """The width that each of ``marks`` stands for."""
        return self.slot if len(self.points) <= MAX_MARKS else 1.0

    @property
    def line(self) -> str:
        """The SVG path through the marks, interrupted at rounds without a value."""
        return "".join(
            "M" + "L".join(f"{point.x} {point.y}" for point in run) for run in self._runs()
        )

    @property
    def dots(self) -> str:
        """The SVG path of the marks between two gaps, which ``line`` cannot show."""
        return "".join(f"M{run[0].x} {run[0].y}h0" for run in self._runs() if len(run) == 1)

    def _runs(self) -> list[list[Point]]:
        missed = {point: point.round - index for index, point in enumerate(self.points)}
        return [list(run) for _, run in groupby(self.marks(), key=missed.get)]

    def bands(self, runs: Sequence[tuple[int, int]]) -> list[tuple[float, float]]:
        """Return the left edge and the width of each inclusive range of rounds that is in view."""
        bands = []
        for first, last in runs:
            start = max(first, self.rounds.start)
            stop = min(last + 1, self.rounds.stop)
            if start < stop:
                left = LEFT + (start - self.rounds.start) * self.slot
                bands.append((round(left, 2), round((stop - start) * self.slot, 2)))
        return bands


class Label(NamedTuple):
    """The name of a curve at the height ``y``, and the last point of that curve."""

    text: str
    y: float
    end: Point


def color(index: int) -> str:
    """Return the CSS class of a curve. After the last color, they repeat."""
    return f"c{index % COLORS}"


def area_between(lower: Chart, upper: Chart) -> str:
    """Return the SVG path that encloses the space between two curves."""
    outline = [*lower.marks(), *reversed(upper.marks())]
    return "M" + "L".join(f"{point.x} {point.y}" for point in outline) + "z"


def labels(curves: Sequence[tuple[str, Chart]]) -> list[Label]:
    """Label each (name, chart) near its end. Labels that would overlap move apart."""
    ends = [curve.points[-1] for _, curve in curves]
    order = sorted(range(len(ends)), key=lambda index: ends[index].y)
    heights = {}
    highest = float(TOP)
    for rank, index in enumerate(order):
        # Leave room for the labels below. If they cannot all fit, the last ones extend the chart.
        lowest = BOTTOM - (len(order) - 1 - rank) * LINE_HEIGHT
        heights[index] = round(max(highest, min(ends[index].y, lowest)), 1)
        highest = heights[index] + LINE_HEIGHT
    return [
        Label(_shortened(name), heights[index], ends[index])
        for index, (name, _) in enumerate(curves)
    ]


def labelled_view(placed: Sequence[Label]) -> str:
    """Return the SVG view box of a chart with labels."""
    width = LABEL_LEFT + CHARACTER_WIDTH * max(len(label.text) for label in placed)
    height = max(BOTTOM + 24, *(label.y + LINE_HEIGHT for label in placed))
    return f"0 0 {width} {height}"


def _shortened(name: str) -> str:
    """Cut out the middle, because names often differ only in a number at the end."""
    if len(name) <= MAX_LABEL:
        return name
    kept = (MAX_LABEL - 1) // 2
    return f"{name[:kept]}\N{HORIZONTAL ELLIPSIS}{name[-kept:]}"


def round_ticks(rounds: range, limit: int) -> list[int]:
    """Choose at most ``limit`` evenly spaced round numbers to label."""
    step = max(1, round(_tick_step(len(rounds) / limit)))
    return [number for number in rounds if number % step == 0]


def chart(
    title: str,
    rounds: range,
    values: Mapping[int, float],
    label: Callable[[float], str],
    details: Mapping[int, str] | None = None,
    from_zero: bool = False,
    extent: tuple[float, float] | None = None,
) -> Chart:
    """Lay out at least one finite value. ``details`` extends the tooltips, by round.

    ``extent`` fixes the lowest and highest value, so that several curves can share the axes.
    Higher values are drawn at the top.
    """
    low, high = extent or (0.0 if from_zero else min(values.values()), max(values.values()))
    span = high / 2 - low / 2  # halved, so that the difference cannot overflow
    slot = (RIGHT - LEFT) / len(rounds)

    def x(number: int) -> float:
        return round(LEFT + (number - rounds.start + 0.5) * slot, 2)

    def y(value: float) -> float:
        if span:
            share = min(1.0, (value / 2 - low / 2) / span)
        elif from_zero:
            share = 0.0
        else:
            share = 0.5
        return round(BOTTOM - share * (BOTTOM - TOP), 1)

    ticks = [low]
    if span > max(abs(high) * 1e-9, 1e-300):
        step = _tick_step(span / 2.5)
        ticks = [i * step for i in range(math.ceil(low / step), math.floor(high / step) + 1)]
    points = [
        Point(
            number,
            x(number),
            y(value),
            f"round {number}: {label(value)}{(details or {}).get(number, '')}",
        )
        for number, value in values.items()
    ]
    x_ticks = [(x(number), number) for number in round_ticks(rounds, 10)]
    y_ticks = [(y(tick), label(tick)) for tick in ticks]
    return Chart(title, points, x_ticks, y_ticks, slot, rounds)


def _tick_step(minimum: float) -> float:
    """Round up to 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(minimum))
    return min(
        next((factor * power for factor in (1, 2, 5) if factor * power >= minimum), 10 * power),
        1e308,
    )
