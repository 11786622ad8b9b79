"""The interface of an aggregation method.

A method has two halves. Its ``AggregationMethod`` declares the name, parameters and memory needs.
The planner uses that declaration too, so it must not import numpy. Its ``Fold``, in
``methods/folds``, does the arithmetic and is imported only when ``AggregationMethod.fold`` runs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, ClassVar, NamedTuple, Protocol, cast

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from gradsharding_reducer.decoding import Row
    from gradsharding_reducer.elements import Bytes
    from gradsharding_reducer.findings import Findings

Value = int | float | str | bool
"""A parameter value: one of the JSON scalar types that plans and tasks can carry."""


STATE_DTYPE = "F32"
"""The dtype of optimizer state, regardless of the model's dtypes."""

RESIDUAL = "residual"
"""The name of the state vector that holds the part of a step that a patch could not represent."""

MAX_GROUP = 8
"""The most updates per pass of a ``GroupFold``. Larger groups are hardly faster."""


class Shape(Enum):
    """The order in which a method processes a block, which determines its memory use."""

    STREAMING = auto()
    """Sources are added to an accumulator one at a time. One range is held, for any number of
    sources."""
    GATHER = auto()
    """The ranges of all sources are held at once, so more sources mean shorter ranges."""


class Segment(NamedTuple):
    """Consecutive elements of one dtype within a block.

    Attributes:
        dtype: The safetensors name of the element type.
        offset: The byte offset of the first element in the block.
        element: The index of the first element in the accumulator.
        elements: The number of elements.
    """

    dtype: str
    offset: int
    element: int
    elements: int


class Memory(NamedTuple):
    """The memory that a fold needs in addition to the ranges of its sources.

    Attributes:
        accumulator: Bytes per element of a block.
        scratch: Bytes needed regardless of the block size.
    """

    accumulator: int
    scratch: int


@dataclass(frozen=True, slots=True)
class Parameter:
    """The declaration of a method parameter, set next to ``method`` in ``spec.aggregation``.

    Attributes:
        name: The field name in the spec.
        valid: A predicate for a value that has passed the type check.
        must: The valid values, worded to complete "must be ..." in an error message.
        default: The value used if the spec omits the parameter. None makes it required.
        flag: Whether the parameter is a boolean rather than a number or string.
    """

    name: str
    valid: Callable[[Value], bool]
    must: str
    default: Value | None = None
    flag: bool = False

    def accepts(self, value: object) -> bool:
        """Check whether ``value`` has the right type and is valid."""
        return (
            isinstance(value, int | float | str)
            and isinstance(value, bool) == self.flag
            and self.valid(value)
        )

    def canonical(self, value: Value) -> Value:
        """Normalize an accepted value, so that 0, 0.0 and -0.0 produce the same plan.

        If the default is a float, every number is converted to a float.
        """
        return float(value) + 0.0 if isinstance(self.default, float) else value


class Floor(NamedTuple):
    """A minimum number of updates.

    Attributes:
        least: The minimum for the given parameters.
        words: Its formula for error messages, such as ``2 * byzantine + 3``.
    """

    least: int
    words: str


class Fold(Protocol):
    """The arithmetic of one invocation.

    For each block, the reducer calls ``begin``, then ``add`` for each source in order, then
    ``finish``. The result must not depend on how the model is split into blocks.
    """

    def begin(self, start: int, segments: Sequence[Segment]) -> None:
        """Start a block.

        Args:
            start: The canonical offset of the block's first byte.
            segments: The block's single-dtype pieces, in order.
        """

    def add(self, source: int, data: Row) -> None:
        """Process one source's bytes of the current block.

        Args:
            source: The source's index in the task.
            data: For ``values_of``. Valid during this call; with ``Shape.GATHER``, until ``finish``.
        """

    def finish(self, out: Bytes) -> None:
        """Write the block's result to ``out``, which is as long as the block."""


class GroupFold(Fold, Protocol):
    """A streaming fold that is faster when it receives several sources at once."""

    @property
    def takes_groups(self) -> bool:
        """Whether groups are worth the buffers that they occupy."""

    def add_group(self, first: int, rows: Sequence[Row]) -> None:
        """Process the consecutive sources from index ``first`` on, exactly as ``add`` would."""


def takes_groups(fold: Fold) -> bool:
    """Check whether this is a ``GroupFold`` that benefits from groups."""
    return getattr(fold, "takes_groups", False)


def add_all(fold: Fold, first: int, rows: Sequence[Row]) -> None:
    """Pass the consecutive sources from index ``first`` on to any fold."""
    if takes_groups(fold):
        cast("GroupFold", fold).add_group(first, rows)
    else:
        for source, data in enumerate(rows, first):
            fold.add(source, data)


class ServerFold(Fold, Protocol):
    """The fold of a method that needs a base model."""

    def before(
        self, deltas: bool, base: Bytes, vectors: Sequence[Bytes], results: Sequence[Bytes]
    ) -> None:
        """Receive the block's base and optimizer state. Called once per block, before ``finish``.

        A state vector has one F32 per floating-point element of the block.

        Args:
            deltas: Whether the updates are differences from the base rather than whole models.
            base: The block's bytes of the base model.
            vectors: The previous state vectors. Those missing at the end are all zeros.
            results: Buffers to which ``finish`` must write the new state vectors.
        """


class MeasuringFold(Fold, Protocol):
    """The fold of a measurement pass. Its ``finish`` writes nothing."""

    def take(self) -> tuple[tuple[float, ...], ...]:
        """Return and reset the measurements: per quantity, floats whose exact sum is its value."""


class MeasuringFromBase(MeasuringFold, Protocol):
    """A measuring fold that works on differences from the base model."""

    def start_from(self, base: Bytes) -> None:
        """Receive the block's bytes of the base. Called once per block, before any ``add``."""


class FoldMemory(NamedTuple):
    """The page-aligned buffers requested by ``AggregationMethod.memory``, contents undefined."""

    accumulator: Bytes
    scratch: Bytes


class FoldRequest(NamedTuple):
    """The arguments of ``stepped_fold``, which include those of ``fold`` and ``clipped_fold``."""

    weights: Sequence[int]
    parameters: Mapping[str, Value]
    memory: FoldMemory
    findings: Findings
    factors: Sequence[float] | None = None
    patches: bool = False


class AggregationMethod(ABC):
    """A rule that combines model updates into one result.

    A subclass sets ``name``, ``shape`` and ``takes_weights``, implements ``memory`` and ``fold``,
    and is listed in ``METHODS``. Instances are shared between rounds and must be stateless.
    """

    name: ClassVar[str]
    """The value of ``spec.aggregation.method`` that selects this method."""
    shape: ClassVar[Shape]
    """Whether the fold needs one source at a time or all sources at once."""
    takes_weights: ClassVar[bool]
    """Whether updates can be weighted. If not, every weight is 1."""
    parameters: ClassVar[tuple[Parameter, ...]] = ()
    """The parameters that a spec can set."""
    needs_everyone: ClassVar[bool] = False
    """Whether the result is meaningless if an update is missing, so that none may be excluded."""
    dtypes: ClassVar[frozenset[str] | None] = None
    """The supported element types, or None for all."""
    needs_base: ClassVar[bool] = False
    """Whether the method needs the previous model. Its fold must then be a ``ServerFold``."""
    takes_base: ClassVar[bool] = False
    """Whether its result can be added to a base. It must then implement ``stepped_fold``."""
    patches: ClassVar[bool] = False
    """Whether it writes a patch as its last output. Only the result of ``work_of`` can."""
    steps: ClassVar[bool] = False
    """Whether it is a server optimizer. It must then implement ``unstepped_fold``."""
    takes_clipping: ClassVar[bool] = False
    """Whether the method supports norm clipping. It must then implement ``clipped_fold``."""
    chooses: ClassVar[bool] = False
    """Whether it selects updates by distance. It must then implement ``choose`` and ``scores``."""
    needs_gram: ClassVar[bool] = False
    """Whether it needs the inner products of whole deltas, and so their distances and norms."""
    most_updates: ClassVar[int | None] = None
    """The maximum number of updates, or None for no limit."""
    vectors: ClassVar[tuple[str, ...]] = ()
    """The names of the state vectors kept between rounds. Each has one F32 per float element."""
    heap_bytes: ClassVar[int] = 0
    """The memory that its fold allocates by itself, beyond the buffers of ``memory``."""
    least_range_bytes: ClassVar[int] = 0
    """The size of the tiles that a read must not split, or 0."""

    @property
    def is_linear(self) -> bool:
        """Whether it needs only the weighted sum of the updates, which may be masked or late."""
        return self.takes_clipping and not self.chooses

    def describe(self, sources: int) -> str:
        """Name this work in a message, in terms of the user's settings."""
        return self.name

    def compared_pairs(self, sources: int) -> int:
        """Return the number of pairs of updates that its fold compares."""
        return 0

    def lacks_momentum(self, parameters: Mapping[str, Value], *, single_step: bool) -> bool:
        """Check whether a full parameter set turns a method with momentum into the plain mean."""
        return False

    def takes(self, dtype: str) -> bool:
        """Check whether the method supports the element type with this safetensors name."""
        return self.dtypes is None or dtype in self.dtypes

    @abstractmethod
    def memory(self, sources: int) -> Memory:
        """Declare the working memory of the fold, which the planner uses to size shards.

        Args:
            sources: The number of updates.

        Returns:
            The sizes of the buffers that ``fold`` receives.
        """

    @abstractmethod
    def fold(
        self,
        weights: Sequence[int],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> Fold:
        """Create the fold for one invocation. Import numpy here, not at module level.

        Args:
            weights: The weight of each update, in task order.
            parameters: A validated value for every declared parameter.
            memory: The buffers that ``memory()`` requested.
            findings: The collector for bad values and faults. The fold must report them here and
                continue, because every block is read to its end.

        Returns:
            A fold that is ready for its first block.
        """

    def answer_bytes(self, sources: int) -> int:
        """Return the memory in bytes for results that carry more than digests, until sent."""
        return 0

    def floors(self, parameters: Mapping[str, Value]) -> tuple[Floor, ...]:
        """Return the minimum update counts for these parameters. Each must be met."""
        return ()

    def most_combined(self, parameters: Mapping[str, Value]) -> int | None:
        """Return a fixed limit on the updates combined, or None if it grows with their number."""
        return None

    def choose(
        self, distances: Sequence[float], sources: int, parameters: Mapping[str, Value]
    ) -> tuple[int, ...]:
        """Select the updates to combine. Called only if ``chooses`` is set.

        Args:
            distances: The squared distance of every pair of updates, in the order
                (0, 1), (0, 2), ..., (1, 2), ...
            sources: The number of updates.
            parameters: A validated value for every declared parameter.

        Returns:
            The indices of the selected updates in ascending order.
        """
        raise NotImplementedError

    def scores(
        self, distances: Sequence[float], sources: int, parameters: Mapping[str, Value]
    ) -> list[float]:
        """Return the score that ``choose`` ranks each update by, given the same arguments."""
        raise NotImplementedError

    def calculation(self, sources: int) -> float:
        """Estimate the compute time that does not overlap with reading.

        Args:
            sources: The number of updates.

        Returns:
            The number of additional updates that could be read in that time.
        """
        return 0.0

    def clipped_fold(
        self,
        weights: Sequence[int],
        factors: Sequence[float],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> Fold:
        """Create the fold for clipped updates. Called only if ``takes_clipping`` is set.

        Args:
            weights: The weight of each update, in task order.
            factors: A factor in (0, 1] per update. It scales the update's difference from the
                base, or the update itself if that is already a difference.
            parameters: A validated value for every declared parameter.
            memory: The buffers that ``memory()`` requested.
            findings: The collector for bad values and faults, as in ``fold``.

        Returns:
            A fold that is ready for its first block.
        """
        raise NotImplementedError

    def stepped_fold(
        self,
        weights: Sequence[int],
        factors: Sequence[float] | None,
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
        patches: bool,
    ) -> ServerFold:
        """Create the fold that adds its result to the base. Called only if ``takes_base`` is set.

        The arguments are those of ``clipped_fold``, with None for no clipping. The scratch memory
        includes ``tiles.step_bytes``. With ``patches``, the fold must be a ``PatchingFold``.
        """
        raise NotImplementedError

    def unstepped_fold(
        self,
        weights: Sequence[int],
        factors: Sequence[float],
        deltas: bool,
        memory: FoldMemory,
        findings: Findings,
    ) -> ServerFold:
        """Create the fold for statistics, which skip the step. Called only if ``steps`` is set.

        It gets no state, and shares ``memory`` with the method's fold, at different elements.

        Args:
            weights: The weight of each update, in task order.
            factors: The clipping factor of each update, or all 1 without clipping.
            deltas: Whether the updates are differences from the base rather than whole models.
            memory: The buffers that ``memory()`` requested.
            findings: The collector for bad values and faults, as in ``fold``.

        Returns:
            A fold that is ready for its first block.
        """
        raise NotImplementedError

    def completed(self, parameters: Mapping[str, Value]) -> dict[str, Value]:
        """Normalize accepted parameters and add the defaults.

        Args:
            parameters: The values that the spec sets.

        Returns:
            The full parameter set, as recorded in plans, tasks and manifests.
        """
        completed = {
            parameter.name: parameter.default
            for parameter in self.parameters
            if parameter.default is not None
        }
        completed.update(parameters)
        for parameter in self.parameters:
            if parameter.name in parameters:
                completed[parameter.name] = parameter.canonical(completed[parameter.name])
        return completed

    def refusal(self, parameters: Mapping[str, object]) -> str | None:
        """Validate a full parameter set.

        Args:
            parameters: The values to check. Defaults are not filled in.

        Returns:
            An error message for the first unknown, missing or invalid parameter, or None.
        """
        known = {parameter.name: parameter for parameter in self.parameters}
        unknown = sorted(parameters.keys() - known.keys())
        if unknown:
            takes = ", ".join(sorted(known)) if known else "none"
            return f"{self.name} has no parameter {unknown[0]!r:.80} (supported: {takes})"
        for name, parameter in known.items():
            if name not in parameters:
                return f"{self.name} requires {name}: {parameter.must}"
            if not parameter.accepts(parameters[name]):
                value = parameters[name]
                return f"{name} of {self.name} must be {parameter.must}, not {value!r:.80}"
        return None

    @property
    def beside(self) -> int:
        """The number of inputs other than updates: the base and each state vector."""
        return 1 + len(self.vectors) if self.needs_base else 0

    @property
    def outputs(self) -> int:
        """The number of outputs: the model, each state vector and any patch."""
        return 1 + len(self.vectors) + self.patches

    def ranges(self, sources: int) -> int:
        """Return the number of ranges held at once for a block, excluding prefetched ones."""
        return (sources if self.shape is Shape.GATHER else 1) + self.beside

    def most_elements(self, range_bytes: int) -> int:
        """Return the maximum elements per block whose accumulator fits in two such ranges."""
        accumulator = self.memory(1).accumulator
        return 2 * range_bytes // accumulator if accumulator else range_bytes
