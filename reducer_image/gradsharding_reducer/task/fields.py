"""The nested fields of a task. Their attribute names are part of the JSON format."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from gradsharding_reducer.custom.declaration import CustomFunction
from gradsharding_reducer.dtypes import WIDTHS
from gradsharding_reducer.encoding import Span

DTYPES: Mapping[str, int] = WIDTHS
"""The supported element types by their safetensors names, with their width in bytes."""


UPDATE = "update"
BASE = "base"
STATE = "state"
ROLES = frozenset({UPDATE, BASE, STATE})

WEIGHTS = "Weights"
DELTAS = "Deltas"
CONTENTS = (WEIGHTS, DELTAS)
"""The possible contents of an update: the client's whole model, or its difference from the base."""


MAX_WEIGHT = 2**53
"""The largest weight of a source. float64 represents every integer up to it exactly."""


class UrlKind(StrEnum):
    """The purpose of a URL in a task."""

    SOURCE = "source"
    HEADER = "header"
    PART = "part"
    RECORD = "record"


class OutputKind(StrEnum):
    """The content of an object that a round writes."""

    MODEL = "model"
    STATE = "state"
    PATCH = "patch"


class Treatment(StrEnum):
    """The handling of a run. Each value is one letter, since a task can have 100,000 runs.

    Only ``COMBINED`` runs are measured or get noise. The optimizer state of the others is zero.
    """

    COMBINED = "c"
    """The method combines the updates."""
    UNSTEPPED = "u"
    """The fresh updates are combined, without a server optimizer's step or a patch's residual."""
    FROZEN = "f"
    """The updates are ignored. The result is the base's bytes, or zeros without a base."""
    IDENTICAL = "i"
    """All updates and any base must have the same bytes, which are the result."""


@dataclass(frozen=True, slots=True)
class Method:
    """The aggregation method of a task.

    Attributes:
        name: A key of ``METHODS``.
        parameters: A value for every parameter that the method declares.
        custom: The user's function, if and only if the method is Custom.
    """

    name: str
    parameters: Mapping[str, int | float | str | bool] = field(default_factory=dict)
    custom: CustomFunction | None = None

    def to_document(self) -> dict[str, Any]:
        """Convert to the JSON object of a plan, task or manifest."""
        document = {"name": self.name, "parameters": dict(self.parameters)}
        if self.custom is not None:
            document["custom"] = self.custom.to_document()
        return document


@dataclass(frozen=True, slots=True)
class SourceObject:
    """One stored object of a source.

    Attributes:
        url: A presigned GET URL.
        etag: The ETag that the object must still have, with or without quotes.
    """

    url: str
    etag: str


class Extent(NamedTuple):
    """The location of a canonical byte range in a source.

    Attributes:
        start: The canonical offset of the range.
        length: The length of the range in bytes.
        object: An index into the source's ``objects``.
        offset: The offset of the range in that object, including the object's header.
    """

    start: int
    length: int
    object: int
    offset: int


@dataclass(frozen=True, slots=True)
class Source:
    """One input of a task: an update, the base model or a state vector.

    Attributes:
        role: One of ``ROLES``.
        weight: The aggregation weight, from 1 to ``MAX_WEIGHT``.
        objects: The stored objects that hold the data.
        extents: Sorted by ``start``. They cover all parts of the task or, for an update, those
            bytes of the parts that the task's runs cover.
        factor: The clipping factor times the discount, in (0, 1]. None if no update is clipped or stale.
        encoding: For an encoded update, an index into the task's ``encodings``. Its extents then
            have stored offsets in place of canonical ones.
        is_stale: Whether the update is a delta from an earlier model than the base. Unstepped runs
            ignore it.
    """

    role: str
    weight: int
    objects: tuple[SourceObject, ...]
    extents: tuple[Extent, ...]
    factor: float | None = None
    encoding: int | None = None
    is_stale: bool = False


class Run(NamedTuple):
    """A canonical byte range of elements with one dtype.

    Attributes:
        dtype: A key of ``DTYPES``.
        start: The canonical offset of the first element.
        end: The canonical offset after the last element.
    """

    dtype: str
    start: int
    end: int


@dataclass(frozen=True, slots=True)
class Part:
    """One part of an output's multipart upload.

    Attributes:
        output: 0 for the model, from 1 for the state vectors, and the next number for a patch.
        number: The S3 part number, from 1.
        start: The offset of the part's first byte in the output's data section.
        end: The offset after its last byte.
        url: A presigned PUT URL. Empty in a measurement pass.
    """

    output: int
    number: int
    start: int
    end: int
    url: str


@dataclass(frozen=True, slots=True)
class Header:
    """The file header that precedes the data in part 1.

    Attributes:
        url: A presigned GET URL for the header bytes.
        length: The header's length in bytes.
        sha256: The header's hexadecimal SHA-256.
    """

    url: str
    length: int
    sha256: str


@dataclass(frozen=True, slots=True)
class TaskOutput:
    """The parts that a task writes of one output object.

    Attributes:
        header: The header, if the task writes part 1.
        parts: The parts, with offsets in this output's own data section. All outputs of a task
            have the same part numbers.
    """

    header: Header | None
    parts: tuple[Part, ...]

    def header_bytes(self, number: int) -> int:
        """Return the header length of ``parts[number]``, which is 0 unless it is part 1."""
        is_first = self.header is not None and self.parts[number].number == 1
        return self.header.length if is_first and self.header is not None else 0

    def body_bytes(self, number: int) -> int:
        """Return the length of ``parts[number]``, including any header."""
        part = self.parts[number]
        return self.header_bytes(number) + part.end - part.start


@dataclass(frozen=True, slots=True)
class Patch:
    """The quantized step from the base to the new model.

    Attributes:
        spans: The patch's encodings. Spans that are not quantized hold the new model's bytes.
        output: The patch's parts, with stored offsets.
        has_residual: Whether the last state vector keeps what the patch leaves out.
    """

    spans: tuple[Span, ...]
    output: TaskOutput
    has_residual: bool = True


@dataclass(frozen=True, slots=True)
class ServerStep:
    """The base model and optimizer state of a task.

    Attributes:
        content: One of ``CONTENTS``.
        base: The model that the round starts from.
        vectors: The previous state, in the order of the method's ``vectors``, or empty if it is
            all zeros. A residual of zeros may be omitted by itself. Extents refer to each vector's
            own data section.
        outputs: The destination of each new state vector, in the same order.
        patch: The patch to write, or None.
    """

    content: str
    base: Source
    vectors: tuple[Source, ...]
    outputs: tuple[TaskOutput, ...]
    patch: Patch | None = None


class Noise(NamedTuple):
    """Gaussian noise that is added to the mean of float elements.

    Attributes:
        key: The generator's key as 64 hexadecimal digits.
        sigma: The standard deviation.
    """

    key: str
    sigma: float


@dataclass(frozen=True, slots=True)
class Tuning:
    """Transfer settings, which affect speed and memory but never the result.

    Attributes:
        range_bytes: The maximum size of a block.
        prefetch: The number of reads in flight.
        is_streamed: Request each object once and read the response block by block, instead of
            sending one request per block.
        has_second_buffer: Hold two parts of each output, to fold one while the other is uploaded.
        has_parts_in_files: Collect the parts in a temporary file instead of in memory. There is
            then no second buffer.
    """

    range_bytes: int
    prefetch: int
    is_streamed: bool = False
    has_second_buffer: bool = False
    has_parts_in_files: bool = False
