"""Count and price the store requests of a slow round, and of a suspended series."""

import sys

from suites.waiting.main import main

if __name__ == "__main__":
    sys.exit(main())
