"""CPU time of the reducer, for cost estimates and the choice of the cheapest sizing.

``tests/unit/planning/test_calibration.py`` derives the first three coefficients from the published
benchmark results, and reports the values to set after a new measurement. Timeouts do not depend on
this module: ``pace.py`` assumes a slow reducer without native kernels.
"""

CPU_TO_READ = 1.6 / 1e9
"""CPU seconds to read a byte over TLS and fold it into a mean."""

CPU_TO_SORT = 0.23 / 1e9
"""Additional CPU seconds per byte read for a median of 20 F32 updates."""

CPU_TO_COMPARE = 0.041 / 1e9
"""Additional CPU seconds per byte of an F32 model for the distance of one pair of updates."""

CPU_TO_WRITE = (1.1 + 0.5) / 1e9
"""Measured CPU seconds per byte written: MD5 at 0.9 GB/s and SHA-256 at 2.1 GB/s. Hashing overlaps
the fold, except for the last part of an invocation."""

CPU_TO_CONNECT = 3.8e-3
"""Measured CPU seconds per TLS connection. A streaming function opens one per object; other
functions open only a few."""

CPU_TO_BEGIN = 0.6e-3
"""Fixed CPU seconds per block of an object on a small CPU share, measured with 1/14 of a CPU under
cgroups. It discourages needlessly short blocks. Its value on AWS is unknown, so the estimates in
``cost.py`` omit it."""
