"""Fine-tune a pretrained model with and without compression."""

import sys

from suites.compression.main import main

if __name__ == "__main__":
    sys.exit(main())
