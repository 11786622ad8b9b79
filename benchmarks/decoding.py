"""Compare the reducer's CPU time for F32, int8 and int4 deltas."""

import sys

from suites.micro.decoding import main

if __name__ == "__main__":
    sys.exit(main())
