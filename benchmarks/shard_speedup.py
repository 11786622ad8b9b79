"""Measure how much faster a round is with more shards."""

import sys

from suites.scaling.shard_speedup import main

if __name__ == "__main__":
    sys.exit(main())
