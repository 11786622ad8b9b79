"""How a round grows: with clients, with the model, and to a size that nobody runs for a benchmark.

    python benchmarks/growth.py                       # all three; the first two need some minutes
    python benchmarks/growth.py --only plan           # seconds: nothing is run, nothing is stored
    python benchmarks/growth.py --most-mib 512 --most-clients 200

*clients*: N from 4 to 1,000 updates of 16 MiB. *model*: two updates of 64 MiB to 8 GiB. Both are
whole rounds on this machine, with functions of the same memory, the store embedded: memory is the
largest process's own peak, time that of the round. *plan*: 1,000 clients with a model of 100 GB,
planned from headers alone and held against every limit of S3 and Lambda.

What is measured goes into ``benchmarks/results/growth.json``, and what was there of the parts that
were not asked for stays. At the end ``docs/benchmarks.md`` is made anew.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import growth_plan
import growth_rounds
import side_by_side
from arguments import positive, writable_folder
from report import surroundings

RESULTS = Path(__file__).parent / "results" / "growth.json"
PARTS = ("clients", "model", "plan")


def read() -> dict[str, Any]:
    """What is there of earlier runs, by part."""
    if not RESULTS.exists():
        return {}
    found: dict[str, Any] = json.loads(RESULTS.read_text(encoding="utf-8"))
    return found


def keep(part: str, document: Any) -> None:
    """Put one part in place of an older one."""
    RESULTS.parent.mkdir(exist_ok=True)
    text = json.dumps({**read(), part: document}, indent=1, sort_keys=True) + "\n"
    draft = RESULTS.with_suffix(".draft")
    draft.write_text(text, encoding="utf-8")
    draft.rename(RESULTS)


def main() -> int:
    """Measure what is asked for, keep it, and make the page anew."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--only", choices=PARTS, action="append", help="may be repeated; default: all")
    add("--most-clients", type=positive, default=growth_rounds.DEFAULT.clients[-1], metavar="N")
    add("--most-mib", type=positive, default=growth_rounds.DEFAULT.models_mib[-1], metavar="MIB")
    add("--repeats", type=positive, default=3, metavar="K", help="default: 3")
    add(
        "--folder",
        type=writable_folder,
        metavar="DIR",
        help="where the store keeps its data: up to 26 GB",
    )
    options = parser.parse_args()
    for part in options.only or PARTS:
        if part == "plan":
            keep(part, growth_plan.measure())
            continue
        with tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder:
            grow, most = (
                (growth_rounds.clients, options.most_clients)
                if part == "clients"
                else (growth_rounds.models, options.most_mib)
            )
            rows = grow(Path(folder), most, options.repeats, lambda line: print(line, flush=True))
        about = {**surroundings(), "memory_mib": growth_rounds.MEMORY_MIB}
        cores = len(os.sched_getaffinity(0))
        document = {"surroundings": about, "cores": cores, "rows": [r._asdict() for r in rows]}
        keep(part, document)
    side_by_side.make_page()
    return 0


if __name__ == "__main__":
    sys.exit(main())
