"""Measure how a round scales with the number of clients and the model size.

    python -m benchmarks growth                # all three parts; takes minutes
    python -m benchmarks growth --only plan    # takes seconds and needs no store
    python -m benchmarks growth --most-mib 512 --most-clients 200

parts:
  clients  whole rounds of 4 to 1,000 updates of 4 MiB
  model    whole rounds of two updates of 64 MiB to 8 GiB
  plan     plan 1,000 clients and 100 GB from headers, and check the limits of S3 and Lambda

The selected parts are replaced in benchmarks/results/growth.json, and docs/benchmarks/ is rendered.
"""

import os
import tempfile
from pathlib import Path
from typing import Any

from harness.arguments import parser_for, positive, writable_directory
from harness.backend import local_backend
from harness.machine import environment
from harness.results import GROWTH_RESULTS, read_json, write_json
from reporting.pages import write_pages
from suites.scaling import large_plan, rounds

PARTS = ("clients", "model", "plan")


def save(part: str, document: Any) -> None:
    """Replace one part of the stored results."""
    stored = read_json(GROWTH_RESULTS) if GROWTH_RESULTS.exists() else {}
    write_json(GROWTH_RESULTS, {**stored, part: document}, sort_keys=True)


def main() -> int:
    """Measure the selected parts, save them and render the pages."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--only", choices=PARTS, action="append", help="part to run; repeatable (default: all)")
    add(
        "--most-clients",
        type=positive,
        default=rounds.DEFAULT.clients[-1],
        metavar="N",
        help="largest client count",
    )
    add(
        "--most-mib",
        type=positive,
        default=rounds.DEFAULT.models_mib[-1],
        metavar="MIB",
        help="largest model size",
    )
    add("--repeats", type=positive, default=3, metavar="K", help="repetitions (default: 3)")
    add(
        "--folder",
        type=writable_directory,
        metavar="DIR",
        help="data directory of the store; needs up to 26 GB",
    )
    options = parser.parse_args()
    for part in options.only or PARTS:
        if part == "plan":
            save(part, large_plan.measure())
            continue
        with tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder:
            grow, limit = (
                (rounds.clients, options.most_clients)
                if part == "clients"
                else (rounds.models, options.most_mib)
            )
            with local_backend(Path(folder)) as backend:
                rows = grow(backend, limit, options.repeats, lambda line: print(line, flush=True))
        about = {**environment(), "memory_mib": rounds.MEMORY_MIB}
        cores = len(os.sched_getaffinity(0))
        document = {"surroundings": about, "cores": cores, "rows": [r._asdict() for r in rows]}
        save(part, document)
    write_pages()
    return 0
