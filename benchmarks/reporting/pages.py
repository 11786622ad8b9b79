"""Render ``docs/benchmarks/`` from the templates and the stored results."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from analysis import (
    comparison,
    estimates,
    large_model,
    option_costs,
    paper_model,
    summaries,
    table_rows,
    whole_round,
)
from analysis.table_cells import COMPARED_MIB
from harness.results import (
    COST,
    GROWTH_RESULTS,
    MICRO_RESULTS,
    RESULTS,
    SPEED,
    TABLE_RESULTS,
    ResultFile,
    read_json,
)
from jinja2 import ChainableUndefined, Environment, FileSystemLoader
from reporting import charts, formatting

from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from harness.results import Run

DOCS = Path(__file__).parents[2] / "docs" / "benchmarks"
TEMPLATES = Path(__file__).with_name("templates")
PAGES = sorted(template.stem for template in TEMPLATES.glob("[!_]*.md.j2"))
"""The pages that have a template. The others are edited directly."""

README = DOCS.parents[1] / "README.md"
LARGE_MODEL_GUIDE = DOCS.parent / "guides" / "large-model.md"


def write_pages(directory: Path = DOCS) -> None:
    """Write the pages and their charts. The default directory includes the figures of other pages."""
    values = context()
    if directory == DOCS:
        README.write_text(render_readme(values), encoding="utf-8")
        LARGE_MODEL_GUIDE.write_text(render_large_model_guide(values), encoding="utf-8")
    for name, text in render_pages(values).items():
        (directory / name).write_text(text, encoding="utf-8")
    if runs := values["micro"].get("compressed_series"):
        curves = {name: points for run in runs for name, points in run["results"]["curves"].items()}
        charts.loss_by_bytes(directory / "compression.png", curves)
    for run in values["micro"].get("shard_speedup", ()):
        charts.time_by_shards(directory / "shard-speedup.png", run["results"]["rounds"])


def render_pages(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the text of each page by file name, given a ``context()``."""
    return {name: render(name, **values) for name in PAGES}


def render_readme(values: Mapping[str, Any]) -> str:
    """Return the README with its "Performance" section rendered from a ``context()``."""
    return _with_section(README, "Performance", render("_readme.md", **values))


def render_large_model_guide(values: Mapping[str, Any]) -> str:
    """Return the guide to large models with its figures rendered from a ``context()``."""
    section = render("_large_model_guide.md", **values)
    return _with_section(LARGE_MODEL_GUIDE, "What a round takes", section)


def _with_section(page: Path, heading: str, section: str) -> str:
    """Return a page's text, with ``section`` between a heading and the next one."""
    old = re.compile(rf"(?<=^## {heading}\n\n).*?(?=^## )", re.MULTILINE | re.DOTALL)
    return old.sub(lambda _: f"{section}\n", page.read_text(encoding="utf-8"))


def context() -> dict[str, Any]:
    """Read and analyze all stored results."""
    main = ResultFile(RESULTS)
    return {
        "environment": main.environment,
        "speed": comparison.tables(main.trials, SPEED),
        "caps": comparison.caps(main.trials),
        "table": table_rows.models(read_json(TABLE_RESULTS)),
        "growth": read_json(GROWTH_RESULTS),
        "micro": {file.stem: read_json(file) for file in MICRO_RESULTS.glob("*.json")},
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


def render(template: str, **values: Any) -> str:
    """Render ``templates/<template>.j2``."""
    return _environment().get_template(f"{template}.j2").render(values)


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=FileSystemLoader(TEMPLATES),
        undefined=ChainableUndefined,  # A partial run must not fail at its very end.
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters |= {
        name: getattr(formatting, name)
        for name in (
            "label",
            "median",
            "number",
            "processor",
            "releases",
            "setup",
            "span",
            "spread",
        )
    }
    environment.globals |= {
        "COMPARED_MIB": COMPARED_MIB,
        "estimates": estimates,
        "large_model": large_model,
        "option_costs": option_costs,
        "prices": PRICES,
        "summaries": summaries,
        "table_rows": table_rows,
        "whole_round": whole_round,
    }
    return environment
