"""Run a range of seeds: ``PYTHONPATH=tests .venv/bin/python -m simulation FIRST COUNT``."""

import argparse
import logging
import sys
import time
from collections import Counter

from simulation.seeds import run_seed
from simulation.unattended import run_outage_seed


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("count", type=int, nargs="?", default=1, help="the number of seeds")
    parser.add_argument("--trace", action="store_true", help="print every request and event")
    parser.add_argument("--outages", action="store_true", help="run the real loops through outages")
    arguments = parser.parse_args()
    logging.disable()
    counts = Counter()
    failures = 0
    for seed in range(arguments.first, arguments.first + arguments.count):
        result = run_outage_seed(seed) if arguments.outages else run_seed(seed)
        counts += result.counts
        if arguments.trace:
            print("\n".join(result.trace))
        if result.failure is not None:
            failures += 1
            print(f"seed {seed}: {result.failure}", flush=True)
    for event, count in sorted(counts.items()):
        print(f"{count:8,} {event}")
    print(f"{failures} of {arguments.count} seeds failed, in {time.process_time():.0f} CPU-seconds")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
