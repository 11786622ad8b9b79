"""Measure one operator that runs hundreds of series."""

import sys

from suites.many_series.main import main

if __name__ == "__main__":
    sys.exit(main())
