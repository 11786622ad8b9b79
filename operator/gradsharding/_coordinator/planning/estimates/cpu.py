"""The CPU time of a reducer, per byte that it transfers and per value that it decodes or quantizes.

``python -m benchmarks cpu_times`` measures the coefficients of ``XEON``, and
``tests/unit/coordinator/planning/test_calibration.py`` reports the values to set after a new measurement.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from gradsharding._coordinator.planning.sizing.cheapest import CPU_TO_READ, CPU_TO_WRITE


@dataclass(frozen=True, slots=True)
class CpuTimes:
    """CPU seconds on one processor.

    Attributes:
        read: Per byte of an update, base or state vector, to receive it over TLS and fold it.
        write: Per byte of any output, to compute it, hash it and send it over TLS.
        decode: Per quantized value of an update, by encoding, besides reading its bytes.
        quantize: Per quantized value of a patch, by encoding, besides writing the outputs' bytes.
        hashes_while_sending: Whether hashing overlaps a part's transfer instead of preceding it.
    """

    read: float
    write: float
    decode: Mapping[str, float]
    quantize: Mapping[str, float]
    hashes_while_sending: bool = True

    def coding(self, decoded: Mapping[str, int], quantized: Mapping[str, int]) -> float:
        """Return the seconds to decode and to quantize these numbers of values, by encoding."""
        decoding = sum(decoded.get(name, 0) * each for name, each in self.decode.items())
        quantizing = sum(quantized.get(name, 0) * each for name, each in self.quantize.items())
        return decoding + quantizing


XEON = CpuTimes(
    read=2.5e-9,
    write=11.5e-9,
    decode={"int8": 0.75e-9, "int4": 0.85e-9, "int1": 1.2e-9},
    # Int8 and Int4 also write a residual, whose bytes account for nearly all of the measured time.
    quantize={"int8": 0.0, "int4": 1.0e-9, "int1": 17e-9},
)
"""The slower of the benchmarks' processors, a 2.0 GHz Xeon without SHA instructions. The estimates
that users see assume it, so that a recommended function is rather too large than too small. Sorting
and distances are the exception: their times are fixed in ``sizing/cheapest.py``."""

FOR_SHARD_COUNTS = CpuTimes(
    CPU_TO_READ, CPU_TO_WRITE, decode={}, quantize={}, hashes_while_sending=False
)
"""The coefficients from which the planner chooses a shard count. They describe a faster processor.
With ``XEON``, it would choose more shards for many rounds, and so raise their price."""
