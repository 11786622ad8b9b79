"""The reducer: aggregates one shard of a round over all sources in constant memory.

Its only Python dependency is numpy. An optional C library (``kernels``) speeds up the folds.
"""

__version__ = "0.15.0"
