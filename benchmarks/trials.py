"""Compare a trial of 10 of 100 sites with a plain PyTorch loop."""

import sys

from suites.trials.main import main

if __name__ == "__main__":
    sys.exit(main())
