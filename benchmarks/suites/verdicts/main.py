"""Judge whom `report` names in seeded series, half of which have a site with bad labels.

python -m benchmarks verdicts --revision 0d249570
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from harness.arguments import parser_for, positive
from reporting.pages import render
from suites.micro.recording import add_output_option, record, save
from suites.rounds import revisions
from suites.verdicts.series import Series, Values, train_series

if TYPE_CHECKING:
    from collections.abc import Sequence

SERIES = 200
TRIPLED = 3


def judge(python: str, histories: Sequence[list[Values]]) -> list[list[dict[str, Any]]]:
    """Return whom the product of this interpreter names after each history."""
    command = [python, "-I", str(Path(__file__).with_name("judge.py"))]
    named: list[list[dict[str, Any]]] = json.loads(
        subprocess.check_output(command, input=json.dumps(histories), text=True)
    )
    return named


def count_right(python: str, faulty: Sequence[Series], rounds_after: int | None = None) -> int:
    """Count the series whose report names the faulty site first, with the fault's round."""
    histories = []
    for series in faulty:
        assert series.fault is not None
        end = None if rounds_after is None else series.fault.round + rounds_after
        histories.append(series.rounds[:end])
    return sum(
        bool(named) and (named[0]["site"], named[0]["round"]) == series.fault
        for series, named in zip(faulty, judge(python, histories), strict=True)
    )


def score(python: str, everything: Sequence[Series]) -> dict[str, int]:
    """Count the right and the needless verdicts of one product."""
    faulty = [series for series in everything if series.fault]
    tripled = [series for series in faulty if series.loss_factor >= TRIPLED]
    healthy = judge(python, [series.rounds for series in everything if not series.fault])
    return {
        "faulty": len(faulty),
        "right": count_right(python, faulty),
        "right_a_round_later": count_right(python, faulty, rounds_after=1),
        "tripled": len(tripled),
        "right_if_tripled": count_right(python, tripled),
        "healthy": len(healthy),
        "marked": sum(map(bool, healthy)),
        "marked_as_worse": sum(any(one["has_worsened"] for one in named) for named in healthy),
    }


def main() -> int:
    """Train the series, and score this checkout and the other revision."""
    parser = parser_for(__doc__)
    parser.add_argument("--series", type=positive, default=SERIES, help="how many to train")
    parser.add_argument("--revision", help="a Git revision to compare with")
    add_output_option(parser)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        pythons = {"ours": sys.executable}
        if options.revision:
            source = revisions.export(options.revision, Path(scratch, "source"))
            pythons["earlier"] = revisions.interpreter(source, Path(scratch, "environment"))
        everything = [train_series(seed) for seed in range(options.series)]
        results = {name: score(python, everything) for name, python in pythons.items()}
    run = record(results, series=options.series, revision=options.revision)
    print(render("micro/verdicts.md", micro={"verdicts": [run]}))
    save("verdicts", run, options.output, options.series == SERIES and not options.revision)
    return 0
