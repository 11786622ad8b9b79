"""Build tasks whose updates each have their own encodings. Needs only numpy."""

import math
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np

from gradsharding_reducer import elements
from gradsharding_reducer.in_process import reduce_in_process
from gradsharding_reducer.task import (
    DTYPES,
    FLOATS,
    Extent,
    Method,
    Part,
    ReduceTask,
    Run,
    ServerStep,
    Source,
    SourceObject,
    Tuning,
    spans_of,
)

ENCODINGS = (*FLOATS, "int8", "int4")
FRONT = b"a header."
"""Precedes the data of each object, and leaves it unaligned."""


class Tensor(NamedTuple):
    """One tensor of one update: its stored bytes, and the float64 values that they stand for."""

    encoding: str
    data: bytes
    values: np.ndarray


def rounded(dtype, values):
    """Return float64 values rounded once to a dtype, as bytes."""
    kind = elements.of(dtype)
    out = np.empty(len(values), kind.numpy)
    with np.errstate(all="ignore"):
        for at in range(0, len(values), 4096):
            wide = np.array(values[at : at + 4096], np.float64)
            kind.narrow(wide, out[at : at + 4096], elements.Scratch())
    if dtype == "BF16":
        out[np.isnan(values)] = 0x7FC0
    return out.tobytes()


def plain(dtype, values):
    """Return a tensor of these values, rounded to a dtype."""
    data = rounded(dtype, values)
    array = np.frombuffer(data, elements.of(dtype).numpy)
    if dtype == "BF16":
        array = (array.astype(np.uint32) << 16).view(np.float32)
    return Tensor(dtype, data, array.astype(np.float64))


def quantized(encoding, codes, scales, padding=0):
    """Return a tensor of these codes, with one scale per 256 of them."""
    scales = np.array(scales, "<f4")
    blocks = np.full((len(scales), 256), padding, np.int64)
    blocks.reshape(-1)[: len(codes)] = codes
    with np.errstate(all="ignore"):
        values = (blocks * scales.astype(np.float64)[:, None]).reshape(-1)[: len(codes)]
    packed = blocks % 256 if encoding == "int8" else blocks[:, ::2] % 16 + blocks[:, 1::2] % 16 * 16
    data = np.hstack([scales.view(np.uint8).reshape(-1, 4), packed.astype(np.uint8)])
    return Tensor(encoding, data.tobytes(), values)


def random_tensor(rng, encoding, count):
    """Return a tensor whose values fit every float dtype. It uses all codes and both signs."""
    if encoding in ("int8", "int4"):
        bound, blocks = 128 if encoding == "int8" else 8, -(-count // 256)
        scales = rng.standard_normal(blocks) * 10.0 ** rng.integers(-6, 1, blocks)
        return quantized(encoding, rng.integers(-bound, bound, count), scales, padding=-1)
    if encoding in FLOATS:
        return plain(encoding, rng.standard_normal(count) * 10.0 ** rng.integers(-3, 3, count))
    return plain(
        encoding, np.arange(count) % 2 if encoding == "BOOL" else rng.integers(0, 99, count)
    )


def random_updates(rng, model, mixes):
    """Return one update per mix. A mix's encodings repeat over the model's (dtype, count) floats."""
    return [
        [
            random_tensor(rng, mix[i % len(mix)] if dtype in FLOATS else dtype, count)
            for i, (dtype, count) in enumerate(model)
        ]
        for mix in mixes
    ]


def weighted_mean(model, updates, weights):
    """Return the bytes of the mean, following its definition."""
    means = []
    for i, (dtype, _) in enumerate(model):
        total = weights[0] * updates[0][i].values
        for weight, update in zip(weights[1:], updates[1:], strict=True):
            total = total + weight * update[i].values
        means.append(rounded(dtype, total / sum(weights)))
    return b"".join(means)


def as_f64(model, updates):
    """Return the same model and updates with every float stored as F64."""
    return [("F64" if dtype in FLOATS else dtype, count) for dtype, count in model], [
        [plain("F64", one.values) if one.encoding in ENCODINGS else one for one in update]
        for update in updates
    ]


def make_task(model, updates, weights=None, *, is_reversed=False, **fields):
    """Return a task of one part and one run per tensor, and its objects by URL."""
    starts = [0, *accumulate(count * DTYPES[dtype] for dtype, count in model)]
    runs = [Run(dtype, *at) for (dtype, _), at in zip(model, pairwise(starts), strict=True)]
    tables, sources, objects = {}, [], {}
    for number, update in enumerate(updates):
        spans = spans_of((*run, one.encoding) for run, one in zip(runs, update, strict=True))
        is_encoded = any(span.encoding != span.dtype for span in spans)
        stored = [0, *accumulate(len(one.data) for one in update)]
        extents = [
            Extent(start, end - start, 0, len(FRONT) + (stored[-1] - end if is_reversed else start))
            for start, end in pairwise(stored)
        ]
        url = f"update-{number}"
        objects[url] = FRONT + b"".join(one.data for one in update[:: -1 if is_reversed else 1])
        sources.append(
            Source(
                "update",
                weights[number] if weights else 1,
                (SourceObject(url, "etag"),),
                tuple(extents),
                encoding=tables.setdefault(spans, len(tables)) if is_encoded else None,
            )
        )
    task = ReduceTask(
        round="uid", revision=1, shard=0, plan="00" * 32, method=Method("FedAvg"),
        sources=tuple(sources), runs=tuple(runs), parts=(Part(0, 2, 0, starts[-1], "part-2"),),
        header=None, record_url="record", budget_seconds=600.0, tuning=Tuning(1 << 16, 2),
        encodings=tuple(tables),
    )  # fmt: skip
    return replace(task, **fields), objects


def with_base(task, objects, base):
    """Return the task that adds the updates to these tensors, and its objects."""
    data = b"".join(one.data for one in base)
    source = Source("base", 1, (SourceObject("base", "etag"),), (Extent(0, len(data), 0, 0),))
    return replace(task, server=ServerStep("Deltas", source, (), ())), {**objects, "base": data}


def in_parts(task, rng, count, tile=1):
    """Split the task's part at up to ``count`` random multiples of ``tile`` elements of a run."""
    borders = {task.parts[0].start, task.parts[0].end}
    for number in rng.integers(0, len(task.runs), count):
        dtype, start, end = task.runs[number]
        step = tile * DTYPES[dtype]
        borders.add(start + int(rng.integers(0, (end - start) // step + 1)) * step)
    parts = tuple(
        Part(0, number, start, end, "" if task.measure else f"part-{number}")
        for number, (start, end) in enumerate(pairwise(sorted(borders)), 2)
    )
    return replace(task, parts=parts)


def run_locally(task, objects):
    """Return the output's bytes, or a measurement's sums, and the result."""
    output = bytearray(task.parts[-1].end)

    def read(url, offset, view):
        view[:] = objects[url][offset : offset + len(view)]

    def write(offset, view):
        output[offset : offset + len(view)] = view

    result = reduce_in_process(task, read, write)
    return (sums_of(result) if task.measure else bytes(output)), result


def sums_of(result):
    """Return each quantity of a measurement, rounded once."""
    quantities = zip(*(part.sums for part in result.parts), strict=True)
    return [math.fsum(term for terms in parts for term in terms) for parts in quantities]
