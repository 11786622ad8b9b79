"""Render ``docs/benchmarks/`` from the templates and the stored results."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from analysis import comparison, crossover, estimates, model_limits, paper_model, summaries
from harness.results import (
    CLUSTER_RESULTS,
    COST,
    GROUPED,
    GROWTH_RESULTS,
    MICRO_RESULTS,
    PAPER_RESULTS,
    RESULTS,
    SPEED,
    TRAINING_RESULTS,
    ResultFile,
    read_json,
    read_runs,
)
from harness.updates import workload_named
from jinja2 import ChainableUndefined, Environment, FileSystemLoader

from gradsharding.platforms.aws_lambda.prices import PRICES
from reporting import charts, formatting

if TYPE_CHECKING:
    from collections.abc import Mapping

    from harness.results import Run

DOCS = Path(__file__).parents[2] / "docs" / "benchmarks"
PAGES = ("summary.md", "results.md", "cost.md")
"""Each has a template. ``methodology.md`` holds no results and is edited directly."""


def write_pages(directory: Path = DOCS) -> None:
    """Write the pages and their charts."""
    values = context()
    for name, text in render_pages(values).items():
        (directory / name).write_text(text, encoding="utf-8")
    if values["crossover"]:
        charts.cost_by_size(directory / "crossover.png", values["crossover"]["costs"])
    charts.accuracy_by_round(directory / "training.png", values["training"]["curves"])


def render_pages(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the text of each page by file name, given a ``context()``."""
    return {name: render(name, **values) for name in PAGES}


def context() -> dict[str, Any]:
    """Read and analyze all stored results."""
    main, runs = ResultFile(RESULTS), read_runs(PAPER_RESULTS)
    paper = comparison.current(runs)
    by_size = sorted(paper, key=lambda trial: workload_named(trial.work).layout.size)
    caps = comparison.caps(main.trials)
    for work, systems in comparison.caps(paper).items():
        caps.setdefault(work, systems)
    return {
        "environment": main.environment,
        "paper_machines": sorted(
            {run.environment["machine"] for run in runs if comparison.current([run])}
        ),
        "speed": comparison.tables(main.trials, SPEED),
        "cost": comparison.tables(main.trials, COST),
        "paper_speed": comparison.tables(paper, SPEED),
        "paper_cost": comparison.tables(by_size, COST),
        "grouped": comparison.tables(sorted(paper, key=lambda trial: trial.calls), GROUPED),
        "caps": caps,
        "limit_caps": model_limits.CAPS,
        "model_limits": model_limits.table(),
        "crossover": crossover.summarize(main.trials),
        "growth": read_json(GROWTH_RESULTS),
        "cluster": read_json(CLUSTER_RESULTS),
        "training": read_json(TRAINING_RESULTS),
        "micro": {file.stem: read_json(file) for file in MICRO_RESULTS.glob("*.json")},
        "method_costs": estimates.method_costs(),
        "paper_model": paper_model.summarize(),
    }


def render_comparison(run: Run) -> str:
    """Return the speed, memory and cost tables of one run."""
    return render(
        "_comparison.md",
        speed=comparison.tables(run.trials, SPEED),
        cost=comparison.tables(run.trials, COST),
        caps=comparison.caps(run.trials),
    )


def render_training(result: Mapping[str, Any]) -> str:
    """Return the table of one training run."""
    return render("_training.md", training=result)


def render(template: str, **values: Any) -> str:
    """Render ``templates/<template>.j2``."""
    return _environment().get_template(f"{template}.j2").render(values)


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=FileSystemLoader(Path(__file__).with_name("templates")),
        undefined=ChainableUndefined,  # A partial run must not fail at its very end.
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters |= {
        name: getattr(formatting, name) for name in ("label", "median", "number", "spread")
    }
    environment.globals |= {"prices": PRICES, "planned": estimates.planned, "summaries": summaries}
    return environment
