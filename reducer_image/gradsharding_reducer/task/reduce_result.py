"""The result of one invocation, which is also stored as its shard record."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum

from gradsharding_reducer.document import VERSION, Reader, canonical_json
from gradsharding_reducer.findings import BadKind, BadValue, Fault, FaultKind, Variant
from gradsharding_reducer.kernels import NUMPY
from gradsharding_reducer.task.fields import UrlKind


class Outcome(StrEnum):
    """The outcome of an invocation that returned a result."""

    DONE = "Done"
    """All parts of the task are uploaded."""
    PARTIAL = "Partial"
    """Some parts are finished, but the time budget does not cover the next one."""
    BAD_VALUES = "BadValues"
    """All parts were read, but there are bad values, faults or variants. The output must not be
    completed from this result."""
    SOURCE_GONE = "SourceGone"
    """A source object is missing (404) or no longer has its pinned ETag (412)."""
    DENIED = "Denied"
    """The store denied a URL (403), or its origin is not allowed (code ``OriginNotAllowed``)."""
    CANCELLED = "Cancelled"
    """The upload no longer exists, the caller disconnected, or the process had to stop."""


@dataclass(frozen=True, slots=True)
class PartResult:
    """The result for one finished part.

    Attributes:
        output: 0 for the model, and from 1 for the state vectors.
        number: The S3 part number.
        bytes: The length of the part's body.
        etag: The uploaded part's ETag. None if the part was not uploaded, because of bad values
            or because it was only measured.
        sha256: The hexadecimal SHA-256 of the whole body, or None if it was not uploaded.
        sums: In a measurement pass, for each quantity the floats whose exact sum is its value.
    """

    output: int
    number: int
    bytes: int
    etag: str | None
    sha256: str | None
    sums: tuple[tuple[float, ...], ...] | None = None


@dataclass(frozen=True, slots=True)
class Refusal:
    """The cause of a SourceGone, Denied or Cancelled outcome.

    Attributes:
        url: The kind of URL involved, if any.
        source: The index of the source involved, if any.
        status: The HTTP status, if the store responded.
        code: The store's error code, or one of the reducer's, such as ``OriginNotAllowed``.
    """

    url: UrlKind | None
    source: int | None
    status: int | None
    code: str


@dataclass(frozen=True, slots=True)
class Runtime:
    """Details of where an invocation ran. The platform fills them in, not the reducer.

    Attributes:
        platform: The platform's name.
        request_id: The platform's identifier for the invocation.
        memory_cap: The mechanism that enforced the memory limit.
        billed_ms: The billed duration in milliseconds, or 0 if the platform does not bill.
    """

    platform: str = ""
    request_id: str = ""
    memory_cap: str = ""
    billed_ms: int = 0


@dataclass(frozen=True, slots=True)
class ReduceResult:
    """The result of one invocation, returned to the caller and stored as the shard record.

    Attributes:
        round: Copied from the task, as are ``revision``, ``shard`` and ``plan``.
        outcome: The way in which the invocation ended.
        parts: The finished parts, a prefix of the task's.
        bad: The first bad value of each affected source.
        faults: The first fault of each kind. Empty if ``bad`` is not.
        refusal: The cause of a SourceGone, Denied or Cancelled outcome.
        bytes_read: The bytes read from all sources.
        bytes_written: The bytes uploaded.
        gets: The number of requests for updates, the base and state vectors.
        retries: The number of repeated HTTP requests of any kind.
        started: The start time in Unix seconds.
        finished: The end time in Unix seconds.
        seconds: The time per stage: ``read`` (waiting for ranges), ``fold`` and ``write``
            (waiting for uploads, and for the disk if the parts are in files).
        peak_rss_bytes: The peak resident memory, or 0 if unknown.
        reducer: The reducer's version.
        runtime: Details added by the platform.
        variants: The sources that differ from the first in runs that must be identical.
        kernels: The reducer's kernels: ``avx2``, ``neon`` or ``numpy``. Older releases reject
            unknown fields, so JSON has it as a suffix of the version, as in ``0.2.0+avx2``. There
            is no suffix for ``numpy``, which is also what those releases ran.
    """

    round: str
    revision: int
    shard: int
    plan: str
    outcome: Outcome
    parts: tuple[PartResult, ...] = ()
    bad: tuple[BadValue, ...] = ()
    faults: tuple[Fault, ...] = ()
    refusal: Refusal | None = None
    bytes_read: int = 0
    bytes_written: int = 0
    gets: int = 0
    retries: int = 0
    started: float = 0.0
    finished: float = 0.0
    seconds: Mapping[str, float] = field(default_factory=dict)
    peak_rss_bytes: int = 0
    reducer: str = ""
    runtime: Runtime = field(default_factory=Runtime)
    variants: tuple[Variant, ...] = ()
    kernels: str = NUMPY

    def to_json(self) -> bytes:
        """Serialize to canonical JSON: sorted keys, no spaces, ASCII only."""
        document = {"version": VERSION, **asdict(self)}
        for part in document["parts"]:
            if part["sums"] is None:  # older releases reject this field
                del part["sums"]
        for fault in document["faults"]:
            if not fault["detail"]:
                del fault["detail"]
        if not self.variants:
            del document["variants"]
        if document.pop("kernels") != NUMPY:
            document["reducer"] += f"+{self.kernels}"
        return canonical_json(document)

    @staticmethod
    def from_json(document: bytes | str) -> ReduceResult:
        """Parse and validate a result.

        Args:
            document: The JSON text.

        Returns:
            The result.

        Raises:
            ContractError: The document is invalid. The message names the field.
        """
        return _result(Reader.of(document, "result"))


def _part(reader: Reader) -> PartResult:
    return PartResult(
        reader.integer("output", 0), reader.integer("number", 1), reader.integer("bytes", 0),
        reader.optional("etag", "string"), reader.optional("sha256", "string"),
        reader.lists_of_numbers("sums") if reader.has("sums") else None,
    )  # fmt: skip


def _fault(reader: Reader) -> Fault:
    detail = reader.string("detail") if reader.has("detail") else ""
    return Fault(reader.choice("kind", FaultKind), reader.integer("offset", 0), detail)


def _result(reader: Reader) -> ReduceResult:
    parts = tuple(map(_part, reader.objects("parts")))
    bad = tuple(
        BadValue(row.integer("source", 0), row.integer("offset", 0), row.choice("kind", BadKind))
        for row in reader.objects("bad")
    )
    faults = tuple(map(_fault, reader.objects("faults")))
    variants = tuple(
        Variant(row.integer("source", 1), row.integer("offset", 0), row.integer("group", 0))
        for row in (reader.objects("variants") if reader.has("variants") else ())
    )
    refusal = None
    refused = reader.optional("refusal", "object")
    if refused is not None:
        refusal = Refusal(
            refused.optional("url", "choice", UrlKind), refused.optional("source", "integer", 0),
            refused.optional("status", "integer", 100, 599), refused.string("code"),
        )  # fmt: skip
        refused.end()
    runtime_reader = reader.object("runtime")
    runtime = Runtime(
        runtime_reader.string("platform"),
        runtime_reader.string("request_id"),
        runtime_reader.string("memory_cap"),
        runtime_reader.integer("billed_ms", 0),
    )
    runtime_reader.end()
    version, _, kernels = reader.string("reducer").partition("+")
    result = ReduceResult(
        round=reader.string("round"),
        revision=reader.integer("revision", 1),
        shard=reader.integer("shard", 0),
        plan=reader.string("plan"),
        outcome=reader.choice("outcome", Outcome),
        parts=parts,
        bad=bad,
        faults=faults,
        refusal=refusal,
        bytes_read=reader.integer("bytes_read", 0),
        bytes_written=reader.integer("bytes_written", 0),
        gets=reader.integer("gets", 0) if reader.has("gets") else 0,  # optional in version 1
        retries=reader.integer("retries", 0),
        started=reader.number("started"),
        finished=reader.number("finished"),
        seconds=reader.mapping("seconds", (int, float)),
        peak_rss_bytes=reader.integer("peak_rss_bytes", 0),
        reducer=version,
        runtime=runtime,
        variants=variants,
        kernels=kernels or NUMPY,
    )
    reader.end()
    return result
