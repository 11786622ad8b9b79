"""Measure one verified round of 10,000 clients."""

import sys

from suites.scaling.many_clients import main

if __name__ == "__main__":
    sys.exit(main())
