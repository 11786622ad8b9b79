"""Format measured values and their targets as Markdown or JSON."""

from __future__ import annotations

import json
from typing import NamedTuple


class Figure(NamedTuple):
    """One measured value. ``detail`` describes the setup, and ``target`` is None for a reference value.

    A published figure has the ``key`` by which the template finds it, and the ``numbers`` behind its value.
    """

    what: str
    value: float
    unit: str
    target: float | None
    at_most: bool
    detail: str
    key: str = ""
    numbers: dict[str, float] | None = None

    @property
    def passed(self) -> bool | None:
        if self.target is None:
            return None
        return self.value <= self.target if self.at_most else self.value >= self.target


def markdown(environment: dict[str, str], figures: list[Figure]) -> str:
    """Format the environment as a list and the figures as a table."""
    lines = [
        f"* {name}: {f'`{text}`' if name == 'command' else text}"
        for name, text in environment.items()
    ]
    lines += ["", "| figure | measured | target | | setup |", "|---|---|---|---|---|"]
    for figure in figures:
        verdict = {True: "PASS", False: "**FAIL**", None: ""}[figure.passed]
        sign = "≤" if figure.at_most else "≥"
        target = "" if figure.target is None else f"{sign} {_number(figure.target, figure.unit)}"
        measured = _number(figure.value, figure.unit)
        lines.append(f"| {figure.what} | {measured} | {target} | {verdict} | {figure.detail} |")
    return "\n".join(lines)


def as_json(environment: dict[str, str], figures: list[Figure]) -> str:
    """Format one object with the keys ``surroundings`` and ``figures``."""
    printed = ("what", "value", "unit", "target", "at_most", "detail", "passed")
    rows = [{name: getattr(figure, name) for name in printed} for figure in figures]
    return json.dumps({"surroundings": environment, "figures": rows}, indent=2, ensure_ascii=False)


def as_results(figures: list[Figure]) -> dict[str, dict[str, float]]:
    """Return the figures in their stored format."""
    return {one.key or one.what: {"value": one.value, **(one.numbers or {})} for one in figures}


def _number(value: float, unit: str) -> str:
    return f"{value:.3g}{unit}" if abs(value) < 100 else f"{value:.0f}{unit}"
