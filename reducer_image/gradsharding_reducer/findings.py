"""Record the invalid values that an invocation reads, with their source and first offset."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum


class BadKind(StrEnum):
    """The reason why a source's value cannot be aggregated."""

    NON_FINITE = "NonFinite"
    """NaN, or an infinity that the other sources do not share."""
    OUT_OF_RANGE = "OutOfRange"
    """An integer beyond ±2^53, which float64 cannot hold exactly."""
    NOT_BOOL = "NotBool"
    """A BOOL byte other than 0 or 1."""
    TOO_LARGE = "TooLarge"
    """A float beyond ±2^480, whose square could overflow a sum. Applies to measurements only."""
    SCALE_NOT_FINITE = "ScaleNotFinite"
    """A quantized block whose scale is NaN or infinite."""
    OVERFLOWS_OUTPUT = "OverflowsOutput"
    """A finite value of an encoded update that rounds to infinity in the output's dtype."""
    QUANTIZED_DIFFERS = "QuantizedDiffers"
    """Quantized bytes unlike the base's or the majority's. The round derives it from variants."""


class FaultKind(StrEnum):
    """A problem that cannot be attributed to a single update."""

    BOOL_DISAGREES = "BoolDisagrees"
    """The updates have different values for a boolean element."""
    OVERFLOW = "Overflow"
    """A sum exceeds the range of float64."""
    BASE_NOT_FINITE = "BaseNotFinite"
    """The base model has a NaN, or an infinity where the updates are finite."""
    STATE_NOT_FINITE = "StateNotFinite"
    """An optimizer state vector from the previous round has a non-finite value."""
    DIVERGED = "Diverged"
    """The server step produces a value that its dtype cannot represent."""
    QUANTIZED_DISAGREES = "QuantizedDisagrees"
    """No majority shares the same quantized bytes. The round derives it from variants."""
    MASKED_SUM_INVALID = "MaskedSumInvalid"
    """An unmasked sum that no valid updates add up to: an update or a stream is corrupt."""
    METHOD_UNAVAILABLE = "MethodUnavailable"
    """The reducer lacks the file of the user's function, or has another version of it."""
    METHOD_FAILED = "MethodFailed"
    """The user's function raised an exception, returned a wrong shape or mixed columns."""
    METHOD_NOT_FINITE = "MethodNotFinite"
    """The user's function produced NaN or an infinity as a step or in its state."""


@dataclass(frozen=True, slots=True)
class BadValue:
    """The first value of a source that cannot be aggregated.

    Attributes:
        source: The source's index in the task.
        offset: The value's canonical byte offset.
        kind: The reason why the value is bad.
    """

    source: int
    offset: int
    kind: BadKind


@dataclass(frozen=True, slots=True)
class Fault:
    """The first occurrence of a fault.

    Attributes:
        kind: The type of fault.
        offset: The canonical byte offset of the affected element.
        detail: The error of a user's function, which only the reducer can describe.
    """

    kind: FaultKind
    offset: int
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Variant:
    """A source that differs from the first one in bytes that must be identical.

    One invocation sees only some of those bytes, so it cannot determine which source is at fault.

    Attributes:
        source: The source's index in the task. The base follows the updates.
        offset: The canonical offset of the first differing byte.
        group: A number that two variants of one result share if and only if their bytes are equal.
    """

    source: int
    offset: int
    group: int


@dataclass
class Findings:
    """Collects the first bad value of each source, the first fault of each kind, and the variants.

    Offsets are canonical bytes and may be reported in any order; the smallest is kept. For
    example, a later source can reveal that an earlier source's infinity is not shared.
    """

    bad: dict[int, BadValue] = field(default_factory=dict)
    faults: dict[FaultKind, Fault] = field(default_factory=dict)
    variants: dict[int, Variant] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.bad or self.faults or self.variants)

    def add_variants(self, differences: Mapping[int, tuple[int, bytes]]) -> None:
        """Refine the groups with the next block, given each differing source's offset and digest."""
        if not differences:
            return
        groups: dict[tuple[int | None, bytes], int] = {}
        for source in sorted(self.variants.keys() | differences.keys()):
            seen = self.variants.get(source)
            offset, digest = differences.get(source, (0, b""))
            group = groups.setdefault((seen.group if seen else None, digest), source)
            self.variants[source] = Variant(source, seen.offset if seen else offset, group)

    def add_bad(self, sources: Iterable[int], offset: int, kind: BadKind) -> None:
        """Record a bad value at ``offset`` for each of these sources."""
        for source in sources:
            seen = self.bad.get(source)
            if seen is None or offset < seen.offset:
                self.bad[source] = BadValue(source, offset, kind)

    def add_fault(self, kind: FaultKind, offset: int, detail: str = "") -> None:
        """Record that no valid result exists at ``offset``, without blaming a source."""
        seen = self.faults.get(kind)
        if seen is None or offset < seen.offset:
            self.faults[kind] = Fault(kind, offset, detail)
