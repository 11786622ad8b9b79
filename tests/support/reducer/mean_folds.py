"""Run the mean's fold on arrays."""

import ml_dtypes
import numpy as np
from support.reducer.reference import NUMPY

from gradsharding_reducer.findings import Findings
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.base import FoldMemory, Segment, Shape
from gradsharding_reducer.task import DTYPES

FLOATS = ("F64", "F32", "F16", "BF16")


def fold(method, arrays, weights, dtype, shift=0, tile=None, parameters=None):
    """Fold one single-dtype block, and return the result's bytes and the findings.

    Every buffer is misaligned by ``shift`` bytes, and ``tile`` elements are processed at once.
    """
    count, size = len(arrays[0]), arrays[0].nbytes
    needs = method.memory(len(arrays))
    findings = Findings()
    memory = FoldMemory(
        np.full(count * needs.accumulator, 255, np.uint8), np.full(needs.scratch, 255, np.uint8)
    )
    folding = method.fold(weights, parameters or {}, memory, findings)
    if tile is not None:
        folding._tile = tile
    folding.begin(0, (Segment(dtype, 0, 0, count),))
    sources = []
    for i, array in enumerate(arrays):
        source = np.zeros(size + shift, np.uint8)
        source[shift:] = array.view(np.uint8)
        sources.append(source)
        folding.add(i, source[shift:])
        if method.shape is Shape.STREAMING:
            source[:] = 255
    out = np.zeros(size + shift, np.uint8)
    folding.finish(out[shift:])
    return out[shift:].tobytes(), findings


def average(arrays, weights, dtype, shift=0, tile=None):
    """Return the mean's bytes, each source's first bad index, and each fault's first index."""
    result, findings = fold(METHODS["FedAvg"], arrays, weights, dtype, shift, tile)
    return result, *indices(findings, len(arrays), dtype)


def indices(findings, sources, dtype):
    bad = [
        findings.bad[i].offset // DTYPES[dtype] if i in findings.bad else None
        for i in range(sources)
    ]
    return bad, {kind: fault.offset // DTYPES[dtype] for kind, fault in findings.faults.items()}


def valid(raw, dtype):
    """Turn arbitrary bytes into valid values of this dtype."""
    array = np.frombuffer(raw, NUMPY[dtype]).copy()
    if dtype in FLOATS:
        with np.errstate(invalid="ignore"):  # older ml_dtypes warn of a signaling NaN
            is_finite = np.isfinite(array)
        array[~is_finite] = ml_dtypes.finfo(NUMPY[dtype]).max
    elif dtype == "BOOL":
        array &= 1
    elif dtype == "I64":
        array = np.clip(array, -(2**53), 2**53)
    elif dtype == "U64":
        array = np.minimum(array, np.uint64(2**53))
    return array
