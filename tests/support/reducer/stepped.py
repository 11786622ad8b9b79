"""Build tasks that add deltas to a base, run them, and compute their outputs in plain numpy."""

import hashlib
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from gradsharding._tools.verification import reference
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.quantization import dequantize, quantize
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import (
    BLOCK,
    DTYPES,
    FLOATS,
    METHODS,
    QUANTIZATIONS,
    Extent,
    Header,
    Method,
    Noise,
    Part,
    Patch,
    ReduceTask,
    Run,
    ServerStep,
    Source,
    SourceObject,
    StateIndex,
    StoredIndex,
    TaskOutput,
    Tuning,
    spans_of,
)

COPIED = "-"
"""In place of a treatment: the tensor is not selected."""
HEADER = b"header!"


class Tensor(NamedTuple):
    dtype: str
    count: int
    patch: str | None = None
    """The tensor's quantization in the patch."""
    treatment: str = "c"


def encoded(encoding, values):
    """Return the stored bytes of float64 values."""
    if encoding in QUANTIZATIONS:
        return quantize(encoding, values).tobytes()
    return reference.narrow(encoding, values)


def decoded(encoding, data, count):
    if encoding in QUANTIZATIONS:
        return dequantize(encoding, np.frombuffer(data, np.uint8))[:count]
    return reference.widen(encoding, data)


@dataclass
class Case:
    """A round's inputs. ``base`` has bytes per tensor, and each update (encoding, bytes)."""

    tensors: list
    base: list
    updates: list
    method: str = "FedAvg"
    parameters: dict = field(default_factory=dict)
    factors: list | None = None
    stale: tuple = ()
    """The indices of the stale updates."""
    noise: Noise | None = None
    patches: bool = True
    has_base: bool = True
    state: list = field(default_factory=list)

    @classmethod
    def random(cls, tensors, sources=3, seed=0, encodings=(None,), scale=0.01, **options):
        """The updates take turns in using ``encodings`` for their combined floats."""
        random = np.random.default_rng(seed)

        def values(tensor, scale):
            if tensor.dtype in FLOATS:
                return random.standard_normal(tensor.count) * scale
            if tensor.dtype == "BOOL":
                return np.arange(tensor.count) % 2.0
            return random.integers(0, 100, tensor.count).astype(float)

        base = [encoded(tensor.dtype, values(tensor, 1.0)) for tensor in tensors]
        updates = []
        for source in range(sources):
            updates.append([])
            for tensor, own in zip(tensors, base, strict=True):
                may_encode = tensor.dtype in FLOATS and tensor.treatment == "c"
                encoding = (may_encode and encodings[source % len(encodings)]) or tensor.dtype
                data = own if tensor.treatment == "i" else encoded(encoding, values(tensor, scale))
                updates[-1].append((encoding, data))
        return cls(tensors, base, updates, **options)

    @property
    def weights(self):
        is_weighted = METHODS[self.method].takes_weights
        return [1 + is_weighted * source for source in range(len(self.updates))]

    @property
    def placed(self):
        """The number, tensor and canonical range of each selected tensor."""
        ends = np.cumsum([len(own) for own in self.base]).tolist()
        return [
            (number, tensor, end - len(self.base[number]), end)
            for number, (tensor, end) in enumerate(zip(self.tensors, ends, strict=True))
            if tensor.treatment != COPIED
        ]

    def put(self, source, number, element, value):
        """Set one value of an update's tensor, or of the base's if ``source`` is None."""
        dtype, count = self.tensors[number][:2]
        encoding, data = (
            (dtype, self.base[number]) if source is None else self.updates[source][number]
        )
        width, data = DTYPES[encoding], bytearray(data)
        assert element < count
        bits = np.array(value, "<f4" if encoding == "BF16" else f"<f{width}").tobytes()[-width:]
        data[element * width : (element + 1) * width] = bits
        if source is None:
            self.base[number] = bytes(data)
        else:
            self.updates[source][number] = encoding, bytes(data)

    def task(self, server, part_bytes=1 << 30, range_bytes=1 << 20, **tuning):
        """Store the inputs, and return the task after a round trip through its validation."""
        task = self._task(server, part_bytes, range_bytes)
        task = replace(task, tuning=replace(task.tuning, **tuning))
        return ReduceTask.from_json(task.to_json())

    def _task(self, server, part_bytes, range_bytes):
        def source(role, name, body, weight=1, extents=None, **options):
            stored = SourceObject(server.url(name), server.put(name, bytes(3) + body))
            return Source(
                role, weight, (stored,), extents or (Extent(0, len(body), 0, 3),), **options
            )

        def output(number, offset_of):
            parts = [
                Part(number, i, offset_of(start), offset_of(end), server.url(f"part-{number}-{i}"))
                for i, (start, end) in enumerate(pairwise(borders), start=1)
            ]
            return TaskOutput(header, tuple(parts))

        server.put("header", HEADER)
        header = Header(server.url("header"), len(HEADER), hashlib.sha256(HEADER).hexdigest())
        placed, borders = self.placed, self._borders(part_bytes)
        runs = tuple(Run(tensor.dtype, start, end) for _, tensor, start, end in placed)
        sources, tables = [], []
        for i, (update, weight) in enumerate(zip(self.updates, self.weights, strict=True)):
            spans = spans_of((t.dtype, start, end, update[n][0]) for n, t, start, end in placed)
            options = {"factor": self.factors and self.factors[i], "is_stale": i in self.stale}
            if any(span.encoding != span.dtype for span in spans):
                options["encoding"] = len(tables)
                tables.append(spans)
                update = [update[number] for number, *_ in placed]
            else:
                options["extents"] = tuple(Extent(a, b - a, 0, 3 + a) for *_, a, b in placed)
            body = b"".join(data for _, data in update)
            sources.append(source("update", f"update-{i}", body, weight, **options))
        vectors = len(METHODS[self.method].vectors) + self.patches
        spans = spans_of((t.dtype, start, end, t.patch or t.dtype) for _, t, start, end in placed)
        patch = output(1 + vectors, lambda offset: StoredIndex(spans).range(0, offset)[1])
        step = ServerStep(
            "Deltas",
            source("base", "base", b"".join(self.base)),
            tuple(source("state", f"state-{i}", body) for i, body in enumerate(self.state)),
            tuple(output(1 + i, StateIndex(runs).at) for i in range(vectors)),
            Patch(spans, patch) if self.patches else None,
        )
        treatments = "".join(tensor.treatment for _, tensor, *_ in placed)
        return ReduceTask(
            "uid", 1, 0, "00" * 32, Method(self.method, METHODS[self.method].completed(self.parameters)),
            tuple(sources), runs, output(0, int).parts, header, server.url("record"), 600.0,
            Tuning(range_bytes, 3), step if self.has_base else None, None, self.noise,
            treatments if treatments.strip("c") else "", tuple(tables),
        )  # fmt: skip

    def _borders(self, part_bytes):
        size = sum(map(len, self.base))
        borders = set(range(part_bytes, size, part_bytes))
        for _, tensor, start, end in self.placed:
            tile = BLOCK * DTYPES[tensor.dtype]
            borders = {at - (at - start) % tile if start < at < end else at for at in borders}
        return sorted({0, size, *borders})

    def expected(self):
        """Return the data of the model, each state vector and any patch."""
        method, model, patch, at = METHODS[self.method], list(self.base), b"", 0
        vectors = [b""] * (len(method.vectors) + self.patches)
        for number, tensor, start, _ in self.placed:
            count = tensor.count * (tensor.dtype in FLOATS)
            old = [np.frombuffer(body, "<f4", count, 4 * at).astype(float) for body in self.state]
            old += [np.zeros(count)] * (len(vectors) - len(old))
            with np.errstate(all="ignore"):
                model[number], new, blocks = self._tensor(number, start, old)
            new = new or [np.zeros(count)] * len(vectors)
            vectors = [a + b.astype("<f4").tobytes() for a, b in zip(vectors, new, strict=True)]
            patch += blocks or model[number]
            at += count
        return [b"".join(model), *vectors, *[patch] * self.patches]

    def _tensor(self, number, start, old):
        dtype, count, quantization, treatment = self.tensors[number]
        if treatment in "fi":
            return self.base[number], [], None
        aggregate = self._aggregate(
            [decoded(*update[number], count) for update in self.updates], dtype
        )
        if dtype not in FLOATS or not self.has_base:
            return encoded(dtype, aggregate), [], None
        if self.noise:
            aggregate = aggregate + reference.gaussian(*self.noise)(start, dtype, count)
        base = reference.widen(dtype, self.base[number])
        is_infinite = np.isinf(base) | np.isinf(aggregate)
        kept = np.where(np.isinf(base) & (self.patches | np.isfinite(aggregate)), base, aggregate)
        step, state, blocks = np.where(is_infinite, 0.0, aggregate), [], None
        if treatment == "u":
            return encoded(dtype, base + step), [], None
        if (method := METHODS[self.method]).steps:
            optimizer = partial(
                reference.OPTIMIZERS[self.method], **method.completed(self.parameters)
            )
            step, state = optimizer(step, old[: len(method.vectors)])
        if not self.patches:
            return encoded(dtype, np.where(is_infinite, kept, base + step)), state, None
        wanted = sent = np.where(is_infinite, 0.0, step + old[-1])
        if quantization:
            blocks = encoded(quantization, wanted)
            sent = decoded(quantization, blocks, count)
        new = encoded(dtype, np.where(is_infinite, kept, base + sent))
        residual = np.where(is_infinite, 0.0, wanted - (reference.widen(dtype, new) - base))
        return new, [*state, residual], blocks

    def _aggregate(self, rows, dtype):
        """Return the method's result before rounding, which is its result for F64 updates."""
        rows, parameters = [row.tobytes() for row in rows], self.parameters
        if self.method == "FedMedian":
            result = reference.median("F64", rows, self.weights)
        elif self.method == "FedTrimmedAvg":
            result = reference.trimmed_mean("F64", rows, self.weights, parameters["beta"])
        elif self.method == "Bulyan":
            result = reference.around_median("F64", rows, self.weights, parameters["byzantine"])
        elif self.factors and dtype in FLOATS:
            result = reference.clipped_mean("F64", rows, self.weights, self.factors, None)
        else:
            result = reference.weighted_mean("F64", rows, self.weights)
        return np.frombuffer(result)

    def run(self, server, **sizes):
        """Return the result, and the data of each output."""
        result = invoke(server, self.task(server, **sizes))
        return result, outputs(server, result.parts)


def invoke(server, task):
    return reduce(task, AllowedOrigins((server.origin,)))


def outputs(server, parts):
    """Join the uploaded parts of each output, and remove its header."""
    found = {}
    for part in parts:
        if part.etag:
            body = server.objects[f"part-{part.output}-{part.number}"]
            found[part.output] = found.get(part.output, b"") + body
    assert all(body.startswith(HEADER) for body in found.values())
    return [body[len(HEADER) :] for body in found.values()]


def without_first_part(task):
    def later(output):
        return TaskOutput(None, output.parts[1:])

    step = task.server
    patch = replace(step.patch, output=later(step.patch.output))
    step = replace(step, outputs=tuple(map(later, step.outputs)), patch=patch)
    start = task.parts[1].start
    sources = tuple(
        replace(source, extents=tuple(e for e in source.extents if e.start + e.length > start))
        for source in task.sources
    )
    task = replace(task, sources=sources, parts=task.parts[1:], header=None, server=step)
    return ReduceTask.from_json(task.to_json())
