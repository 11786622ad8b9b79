"""The types of the object that ``plan --json`` prints. Its keys are public."""

from collections.abc import Sequence
from typing import NotRequired, Required, TypedDict


class ParticipantRow(TypedDict):
    """An update that would be aggregated. Only rounds with late updates have the last three keys."""

    key: str
    weight: int
    own_weight: NotRequired[int]
    origin: NotRequired[int]
    staleness: NotRequired[int]
    discount: NotRequired[float]


class UpdatesSection(TypedDict):
    """The updates in the store. A rejected or surplus one has a ``key`` and a ``reason``."""

    found: int
    accepted: int
    participants: list[ParticipantRow]
    rejected: list[dict[str, str]]
    surplus: list[dict[str, str]]
    members: NotRequired[list[str]]
    absent: NotRequired[list[str]]
    ignored: NotRequired[dict[str, int]]
    unused_weights: NotRequired[list[str]]


class OutputSection(TypedDict):
    """The model, and the objects that the round would write beside it."""

    bucket: str
    key: str
    bytes: int
    exists: bool
    state: NotRequired[list[str]]
    patch: NotRequired[str]
    config: NotRequired[list[str]]
    files: NotRequired[list[str]]


class FunctionSection(TypedDict):
    """The limits of a function, and the memory that it would use."""

    memory_mib: int
    predicted_peak_bytes: int
    timeout_seconds: int
    recommended_memory_mib: NotRequired[int]
    has_second_buffer: NotRequired[bool]
    held_bytes: NotRequired[dict[str, int]]
    disk_mib: NotRequired[int]
    memory_mib_without_files: NotRequired[int]


class SizingSection(TypedDict):
    """The sizes of a function's uploads and reads."""

    parts: int
    part_bytes: int
    range_bytes: int
    prefetch: int
    is_streamed: bool


class TrafficSection(TypedDict):
    """The fields of ``ClientBytes``."""

    upload: int
    download: int
    model: int
    is_patch: bool


class SecureSection(TypedDict):
    """The roster of a secure round, and the number of masks that reducers would remove."""

    fingerprint: str
    threshold: int
    streams: int


class MeasuringPass(TypedDict):
    """A pass that reads the updates before they are aggregated."""

    what: str
    updates: int
    shards: int
    range_bytes: int
    prefetch: int


class EstimateRow(TypedDict):
    """The time and cost at one function size.

    Rows in ``higher_limits`` have ``max_concurrency``, and those of a comparison have ``marks``.
    One with ``slices`` also has the ``seconds`` and ``usd`` of the same round ``without_slices``.
    """

    memory_mib: int
    shards: int
    seconds: float
    usd: float
    usd_functions: float
    usd_store: float
    usd_egress: float
    gets: int
    puts: int
    slices: NotRequired[int]
    without_slices: NotRequired[dict[str, float]]
    max_concurrency: NotRequired[int]
    marks: NotRequired[list[str]]


class Misfit(TypedDict):
    """A function size that cannot run the round."""

    memory_mib: int
    message: str


class ComparisonSection(TypedDict):
    """The result of ``--compare``."""

    prices: dict[str, str]
    rows: list[EstimateRow]
    misfits: list[Misfit]
    why: str


class Recommendation(TypedDict):
    """A faster function size, and the ``fields`` of the resource that select it."""

    memory_mib: int
    max_concurrency: int
    shards: int
    seconds: float
    usd: float
    updates: int
    current: dict[str, float]
    fields: dict[str, int]
    slices: NotRequired[int]
    command: NotRequired[str]
    seconds_at_own_concurrency: NotRequired[float]


class StorageSection(TypedDict):
    """What stays in the store. The price is that of ``series_bytes``, or else of ``round_bytes``."""

    update_bytes: int
    output_bytes: int
    updates: NotRequired[int]
    round_bytes: NotRequired[int]
    rounds: NotRequired[int]
    series_bytes: NotRequired[int]
    usd_per_month: NotRequired[float]


class PlanDocument(TypedDict, total=False):
    """The whole object. It has no ``plan`` or sizes if the method needs more updates."""

    succeeded: Required[bool]
    reason: Required[str]
    message: Required[str]
    updates: Required[UpdatesSection]
    expected_updates: int
    output: OutputSection
    tensors: int
    selected: dict[str, Sequence[str]]
    copied: dict[str, int]
    buffers: dict[str, list[str] | None]
    quantized: dict[str, list[str]]
    bytes_to_read: int
    bytes_per_client: TrafficSection
    measured_first: list[MeasuringPass]
    chosen: int
    shards: dict[str, int]
    function: FunctionSection
    plan: SizingSection
    warnings: list[dict[str, str]]
    secure: SecureSection
    estimate: EstimateRow
    higher_limits: list[EstimateRow]
    comparison: ComparisonSection
    recommended: Recommendation
    storage: StorageSection
    site: dict[str, int]
    waiting_hour: dict[str, float]
    round: int
