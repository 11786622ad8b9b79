"""Store the results of the component benchmarks.

``results/micro/NAME.json`` holds the published runs of the suite NAME. Each has ``surroundings`` (the release, the command, the
machine and the kernels), ``options`` (the workload) and ``results``.
If the suite has a table, ``reporting/templates/micro/NAME.md.j2`` renders it.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from harness.arguments import writable_file
from harness.machine import command, machine
from harness.results import DIRECTORY, MICRO_RESULTS, read_json, write_json
from reporting.pages import write_pages

from gradsharding_reducer import __version__, kernels

if TYPE_CHECKING:
    from argparse import ArgumentParser
    from collections.abc import Mapping
    from pathlib import Path


def add_output_option(parser: ArgumentParser) -> None:
    """Add ``--output``, whose value is passed to ``save``."""
    parser.add_argument(
        "--output",
        type=writable_file,
        metavar="FILE",
        help="write the JSON result to FILE, and leave the published results unchanged",
    )


def record(results: Any, **options: Any) -> dict[str, Any]:
    """Return a run in its stored format. ``options`` are the settings that define the workload."""
    surroundings = {
        "release": __version__,
        "command": command(),
        "machine": machine(),
        "kernels": kernels.name(),
    }
    return {"surroundings": surroundings, "options": options, "results": results}


def replace_run(file: Path, run: Mapping[str, Any]) -> bool:
    """Replace the stored run that has the same options. Returns False if there is none."""
    stored = read_json(file)
    if all(old["options"] != run["options"] for old in stored):
        return False
    write_json(file, [run if old["options"] == run["options"] else old for old in stored])
    return True


def save(name: str, run: Mapping[str, Any], output: Path | None, is_default: bool = False) -> None:
    """Write a run to ``output``, or publish it and render the pages.

    A partial run or another workload cannot replace published figures, and goes to ``results/begun/``.
    ``is_default`` marks the default workload, which is also published if nothing is stored yet.
    """
    file = MICRO_RESULTS / f"{name}.json"
    if output is None and is_default and not file.exists():
        write_json(file, [run])
    if output is None and file.exists() and replace_run(file, run):
        write_pages()
    else:
        file = output or DIRECTORY / "begun" / file.name
        write_json(file, [run])
    print(f"Wrote {file}", file=sys.stderr)


def save_parts(
    name: str, runs: list[dict[str, Any]], output: Path | None, is_default: bool
) -> None:
    """Write the runs so far. Those of the default workload replace the same published parts."""
    file = output or DIRECTORY / "begun" / f"{name}.json"
    publishes = is_default and output is None
    if publishes:
        file = MICRO_RESULTS / file.name
        stored = read_json(file) if file.exists() else []
        runs = list({run["options"]["part"]: run for run in (*stored, *runs)}.values())
    write_json(file, runs)
    if publishes:
        write_pages()
    print(f"Wrote {file}", file=sys.stderr)
