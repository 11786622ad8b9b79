"""Compare the CPU time of a whole local round with that of a Git revision."""

import sys

from suites.micro.round_cpu import main

if __name__ == "__main__":
    sys.exit(main())
