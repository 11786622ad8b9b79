"""Compare the time of a whole round, as sites see it, with NVFlare's and Flower's."""

import sys

from suites.rounds.main import main

if __name__ == "__main__":
    sys.exit(main())
