"""Print the modeled cost of each system for 43 to 512 MiB, and render docs/benchmarks/.

    python benchmarks/crossover.py

The model is fitted to the stored results of side_by_side.py. Nothing is measured.
"""

from __future__ import annotations

from analysis.crossover import summarize
from harness.arguments import parser_for
from harness.results import RESULTS, ResultFile

from reporting.pages import render, write_pages


def main() -> int:
    """Print the tables and render the pages."""
    parser_for(__doc__).parse_args()
    summary = summarize(ResultFile(RESULTS).trials)
    if summary is None:
        print("Too few cost trials to fit the model. Run python -m benchmarks side_by_side first.")
        return 1
    print(render("_crossover.md", crossover=summary), end="")
    write_pages()
    return 0
