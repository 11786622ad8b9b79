"""The task of one invocation, and its JSON format."""

import re
from dataclasses import dataclass
from sys import intern
from typing import Any

from gradsharding_reducer.custom.declaration import Sites, read_function, read_sites
from gradsharding_reducer.document import VERSION, Reader, canonical_json
from gradsharding_reducer.encoding import Span
from gradsharding_reducer.methods import METHODS, method_of
from gradsharding_reducer.methods.base import AggregationMethod
from gradsharding_reducer.methods.measurements import MEASUREMENTS
from gradsharding_reducer.methods.work import work_of
from gradsharding_reducer.task.checks import check_task
from gradsharding_reducer.task.fields import (
    BASE,
    CONTENTS,
    DELTAS,
    MAX_WEIGHT,
    ROLES,
    STATE,
    UPDATE,
    Extent,
    Header,
    Method,
    Noise,
    OutputKind,
    Part,
    Patch,
    Run,
    ServerStep,
    Source,
    SourceObject,
    TaskOutput,
    Tuning,
)
from gradsharding_reducer.task.unmasking import Unmasking, read_unmasking

MAX_OUTPUTS = 8
"""The highest valid output number."""


@dataclass(frozen=True, slots=True)
class ReduceTask:
    """The work of one invocation: contiguous parts of one shard, folded over all sources.

    Attributes:
        round: The round's UID.
        revision: The plan's revision, from 1.
        shard: The shard's index, from 0.
        plan: The plan's hexadecimal SHA-256.
        method: The aggregation method and its parameters.
        sources: The updates, in the order in which they are folded.
        runs: The dtypes of bytes ``[parts[0].start, parts[-1].end)``; they may extend beyond that
            range. Bytes outside all runs are copied from the base and are not measured.
        parts: The model's parts to produce.
        header: The model's header, if the task writes part 1.
        record_url: A presigned PUT URL for the shard record.
        budget_seconds: The time budget, counted from the start of the invocation.
        tuning: The read settings.
        server: The base and optimizer state, present if and only if the work needs a base.
        measure: A key of ``MEASUREMENTS`` to run instead of the method. Measured parts are not
            written, so they have no URL and no header.
        noise: Noise to add to the mean of clipped updates.
        treatments: One ``Treatment`` letter per run, or empty if all runs are combined.
        encodings: The distinct span tables of the encoded updates.
        unmasking: Present if and only if the updates are masked.
        sites: Present if and only if the task calls a user's function.
    """

    round: str
    revision: int
    shard: int
    plan: str
    method: Method
    sources: tuple[Source, ...]
    runs: tuple[Run, ...]
    parts: tuple[Part, ...]
    header: Header | None
    record_url: str
    budget_seconds: float
    tuning: Tuning
    server: ServerStep | None = None
    measure: str | None = None
    noise: Noise | None = None
    treatments: str = ""
    encodings: tuple[tuple[Span, ...], ...] = ()
    unmasking: Unmasking | None = None
    sites: Sites | None = None

    @property
    def work(self) -> AggregationMethod:
        """The measurement or method to apply to each block, including the round's options."""
        if self.measure is not None:
            return MEASUREMENTS[self.measure]
        step = self.server
        patch = None if step is None else step.patch
        return work_of(
            method_of(self.method.name, self.method.custom, self.sites),
            factors=[source.factor for source in self.sources if source.factor is not None],
            noise=self.noise,
            has_base=step is not None,
            deltas=step is not None and step.content == DELTAS,
            patches=patch is not None,
            has_residual=patch is not None and patch.has_residual,
            streams=None if self.unmasking is None else len(self.unmasking.streams),
        )

    @property
    def order(self) -> tuple[int, ...]:
        """The indices of ``read`` in reading order. A measurement reads its base first."""
        base = len(self.sources)
        if self.measure is None or self.server is None:
            return tuple(range(len(self.read)))
        return (base, *range(base))

    @property
    def read(self) -> tuple[Source, ...]:
        """All inputs: updates, base, then state vectors. Findings use indices into this tuple."""
        if self.server is None:
            return self.sources
        return (*self.sources, self.server.base, *self.server.vectors)

    @property
    def outputs(self) -> list[tuple[OutputKind, TaskOutput]]:
        """The objects to write, in the order of ``Part.output``. A measurement writes none."""
        outputs = [] if self.measure else [(OutputKind.MODEL, TaskOutput(self.header, self.parts))]
        if self.server is not None:
            outputs += [(OutputKind.STATE, output) for output in self.server.outputs]
            if self.server.patch is not None:
                outputs.append((OutputKind.PATCH, self.server.patch.output))
        return outputs

    def to_json(self) -> bytes:
        """Serialize to canonical JSON: sorted keys, no spaces, ASCII only."""
        document: dict[str, Any] = {
            "version": VERSION,
            **_fields(self),
            **_output_fields(TaskOutput(self.header, self.parts)),
            "method": self.method.to_document(),
            "sources": [_source_fields(source) for source in self.sources],
            "tuning": _fields(self.tuning),
            "server": self.server and _server_fields(self.server),
            "noise": self.noise and self.noise._asdict(),
            "encodings": [{"spans": spans} for spans in self.encodings],
            "unmasking": self.unmasking and _unmasking_fields(self.unmasking),
            "sites": self.sites and self.sites.to_document(),
        }
        # Older reducers reject these fields, so they are omitted if they change nothing.
        for name in ("server", "measure", "noise", "unmasking", "treatments", "encodings", "sites"):
            if not document[name]:
                del document[name]
        for name in ("is_streamed", "has_second_buffer", "has_parts_in_files"):
            if not document["tuning"][name]:
                del document["tuning"][name]
        if not self.measure and self._adds_deltas():
            # Older reducers reject this field. They would write a clipped mean without the base.
            document["server"]["adds"] = True
        return canonical_json(document)

    def _adds_deltas(self) -> bool:
        """Check whether a method that needs no base adds its result to one."""
        has_deltas = self.server is not None and self.server.content == DELTAS
        return has_deltas and not METHODS[self.method.name].needs_base

    @staticmethod
    def from_json(document: bytes | str) -> ReduceTask:
        """Parse and validate a task.

        Args:
            document: The JSON text.

        Returns:
            A task whose fields are consistent with each other.

        Raises:
            ContractError: The document is invalid. The message names the field.
        """
        return _task(Reader.of(document, "task"))


def _fields(instance: Any) -> dict[str, Any]:
    """Return a dataclass's fields. ``asdict`` would copy every extent, for each of many shards."""
    return {name: getattr(instance, name) for name in instance.__dataclass_fields__}


def _source_fields(source: Source) -> dict[str, Any]:
    fields = _fields(source)
    fields["objects"] = [_fields(stored) for stored in source.objects]
    for name in ("factor", "encoding"):
        if fields[name] is None:
            del fields[name]
    if not source.is_stale:  # older reducers reject this field
        del fields["is_stale"]
    return fields


def _output_fields(output: TaskOutput) -> dict[str, Any]:
    return {
        "header": output.header and _fields(output.header),
        "parts": [_fields(part) for part in output.parts],
    }


def _server_fields(step: ServerStep) -> dict[str, Any]:
    fields = {
        **_fields(step),
        "base": _source_fields(step.base),
        "vectors": [_source_fields(vector) for vector in step.vectors],
        "outputs": [_output_fields(output) for output in step.outputs],
    }
    if step.patch is None:
        del fields["patch"]
    else:
        fields["patch"] = {**_fields(step.patch), "output": _output_fields(step.patch.output)}
        if step.patch.has_residual:  # older reducers reject this field
            del fields["patch"]["has_residual"]
    return fields


def _unmasking_fields(unmasking: Unmasking) -> dict[str, Any]:
    return {**_fields(unmasking), "streams": [_fields(stream) for stream in unmasking.streams]}


def _task(reader: Reader) -> ReduceTask:
    method_reader = reader.object("method")
    method = Method(
        method_reader.string("name"),
        method_reader.mapping("parameters", (int, float, str, bool)),
        read_function(method_reader.object("custom")) if method_reader.has("custom") else None,
    )
    method_reader.end()
    if method.name not in METHODS:
        raise method_reader.fail(
            f".name is {method.name!r:.80}; this reducer supports {', '.join(sorted(METHODS))}"
        )
    refusal = METHODS[method.name].refusal(method.parameters)
    if refusal is not None:
        raise method_reader.fail(f".parameters: {refusal}")
    tuning_reader = reader.object("tuning")
    tuning = Tuning(
        tuning_reader.integer("range_bytes", 4096),
        tuning_reader.integer("prefetch", 1, 256),
        tuning_reader.has("is_streamed") and tuning_reader.boolean("is_streamed"),
        tuning_reader.has("has_second_buffer") and tuning_reader.boolean("has_second_buffer"),
        tuning_reader.has("has_parts_in_files") and tuning_reader.boolean("has_parts_in_files"),
    )
    tuning_reader.end()
    task = ReduceTask(
        round=reader.string("round"),
        revision=reader.integer("revision", 1),
        shard=reader.integer("shard", 0),
        plan=reader.string("plan"),
        method=method,
        sources=tuple(_source(row, UPDATE) for row in reader.objects("sources")),
        runs=reader.tuples("runs", _run, str, int, int),
        parts=tuple(_part(row) for row in reader.objects("parts")),
        header=_header(reader),
        record_url=reader.string("record_url"),
        budget_seconds=reader.number("budget_seconds"),
        tuning=tuning,
        server=_server(reader.object("server")) if reader.has("server") else None,
        measure=reader.string("measure") if reader.has("measure") else None,
        noise=_noise(reader.object("noise")) if reader.has("noise") else None,
        treatments=reader.string("treatments") if reader.has("treatments") else "",
        encodings=tuple(map(_spans, reader.objects("encodings")))
        if reader.has("encodings")
        else (),
        unmasking=read_unmasking(reader.object("unmasking")) if reader.has("unmasking") else None,
        sites=read_sites(reader.object("sites")) if reader.has("sites") else None,
    )
    reader.end()
    check_task(task, reader)
    return task


def _noise(reader: Reader) -> Noise:
    noise = Noise(reader.string("key"), reader.number("sigma"))
    reader.end()
    if re.fullmatch("[0-9a-f]{64}", noise.key) is None:
        raise reader.fail(".key must be 64 hexadecimal digits")
    return noise


def _header(reader: Reader) -> Header | None:
    own = reader.optional("header", "object")
    if own is None:
        return None
    header = Header(own.string("url"), own.integer("length", 0), own.string("sha256"))
    own.end()
    return header


def _server(reader: Reader) -> ServerStep:
    content = reader.string("content")
    if content not in CONTENTS:
        raise reader.fail(
            f".content is {content!r:.80}; this reducer supports {', '.join(CONTENTS)}"
        )
    if reader.has("adds") and not (reader.boolean("adds") and content == DELTAS):
        raise reader.fail(f".adds must be true, and requires {DELTAS}")
    step = ServerStep(
        content,
        _source(reader.object("base"), BASE),
        tuple(_source(row, STATE) for row in reader.objects("vectors")),
        tuple(map(_output, reader.objects("outputs"))),
        _patch(reader.object("patch")) if reader.has("patch") else None,
    )
    reader.end()
    return step


def _output(reader: Reader) -> TaskOutput:
    output = TaskOutput(_header(reader), tuple(_part(row) for row in reader.objects("parts")))
    reader.end()
    return output


def _patch(reader: Reader) -> Patch:
    has_residual = not reader.has("has_residual") or reader.boolean("has_residual")
    patch = Patch(_spans(reader), _output(reader.object("output")), has_residual)
    reader.end()
    return patch


def _spans(reader: Reader) -> tuple[Span, ...]:
    return reader.tuples("spans", _span, str, int, int, str, int)


def _span(dtype: str, start: int, end: int, encoding: str, stored: int) -> Span:
    return Span(intern(dtype), start, end, intern(encoding), stored)


def _run(dtype: str, start: int, end: int) -> Run:
    """Create a run with an interned dtype name; a string per run would double the memory."""
    return Run(intern(dtype), start, end)


def _source(reader: Reader, role: str) -> Source:
    objects = [
        SourceObject(row.string("url"), row.string("etag")) for row in reader.objects("objects")
    ]
    source = Source(
        role=reader.string("role"),
        weight=reader.integer("weight", 1, MAX_WEIGHT),
        objects=tuple(objects),
        extents=reader.tuples("extents", Extent, int, int, int, int),
        factor=reader.number("factor") if reader.has("factor") else None,
        encoding=reader.integer("encoding", 0) if reader.has("encoding") else None,
        is_stale=reader.has("is_stale") and reader.boolean("is_stale"),
    )
    reader.end()
    if source.role not in ROLES:
        raise reader.fail(
            f".role is {source.role!r:.80}; this reducer supports {', '.join(sorted(ROLES))}"
        )
    if source.role != role:
        raise reader.fail(f".role must be {role} here, not {source.role}")
    if source.factor is not None and not (role == UPDATE and 0 < source.factor <= 1):
        raise reader.fail(".factor must be in (0, 1] and is allowed only on updates")
    if source.is_stale and source.factor is None:
        raise reader.fail(".is_stale requires a factor")
    if any(extent.object >= len(objects) for extent in source.extents):
        raise reader.fail(".extents refer to an object that is not listed")
    return source


def _part(reader: Reader) -> Part:
    return Part(
        output=reader.integer("output", 0, MAX_OUTPUTS),
        number=reader.integer("number", 1, 10_000),
        start=reader.integer("start", 0),
        end=reader.integer("end", 0),
        url=reader.string("url"),
    )
