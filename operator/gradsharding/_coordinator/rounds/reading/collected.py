"""The result of listing a round's updates: those accepted and those rejected.

A series notifies their clients to replace them. A retried round waits for the replacements,
because it would otherwise fail for the same reason.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from gradsharding._shared.text import and_more
from gradsharding.errors.reason.rejection_code import RejectionCode
from gradsharding_reducer.task import Extent, Span

if TYPE_CHECKING:
    from collections.abc import Mapping

    from gradsharding._coordinator.planning.inputs.layout import TensorLayout
    from gradsharding._coordinator.planning.inputs.participant import UpdateObject
    from gradsharding._coordinator.planning.inputs.vote import ConfigTie, Disagreement
    from gradsharding._coordinator.rounds.reading.eligibility import Lateness
    from gradsharding._coordinator.rounds.reading.samples import Magnitude
    from gradsharding._shared.documents.status_notice import StatusNotice
    from gradsharding.errors import ModelWarning
    from gradsharding.formats import UpdateHeader


@dataclass(frozen=True, slots=True)
class Update:
    """One client's update with a valid header: a single object, or ``files`` and their index.

    A multi-file update has the key of its index. ``num_examples`` is None if it is missing or
    invalid. ``header`` is logical, and its metadata is filtered by ``passthrough``.
    """

    key: str
    etag: str
    version_id: str | None
    last_modified: str
    size: int
    num_examples: int | None
    header: UpdateHeader
    files: tuple[UpdateObject, ...] = ()
    content: str | None = None
    """``Weights`` or ``Deltas``, or None if the file is unmarked."""
    config: str | None = None
    """The encoded config fields that change what its tensors mean, or None if it has none."""
    metrics: tuple[tuple[str, float], ...] = ()
    """The valid metrics that its client reported, sorted by name."""
    masked: str | None = None
    """In a secure round, its site's signed statement, which has not been checked yet."""
    frozen: str = ""
    """The unparsed sketches of the weights under its adapter, if it has any."""
    settings: tuple[tuple[str, str], ...] = ()
    """The names and values of the settings that the round compares."""
    buffers: str = ""
    """The unparsed mark of its module's buffers, if it has one."""
    magnitude: Magnitude | None = None
    """The summary of a few of its values, if the round samples them."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """A rejected candidate and the reason. ``etag`` comes from the listing."""

    key: str
    etag: str
    reason: str
    own_reason: str = field(default="", compare=False)
    """What its member is told instead, if ``reason`` describes the update of another one."""
    code: RejectionCode = field(default=RejectionCode.OTHER, compare=False)
    """The kind of ``reason``. It is not stored."""


@dataclass(frozen=True, slots=True)
class Accepted:
    """An update that matches the layout, with its weight and the extents of its canonical bytes.

    If it is not stored in the layout's dtypes, it has ``spans``, and the extents are in their stored
    offsets. Updates with equal encodings share one tuple.
    """

    update: Update
    weight: int
    extents: tuple[Extent, ...]
    spans: tuple[Span, ...] = ()


@dataclass(frozen=True, slots=True)
class Attendance:
    """The names of a round's members, in the spec's order.

    ``awaited`` are those without an accepted update, unless they are ``sitting_out``. ``absent``
    are those that have stored no update, and ``reported`` has their status notices.
    """

    members: tuple[str, ...]
    awaited: tuple[str, ...]
    absent: tuple[str, ...]
    sitting_out: tuple[str, ...] = ()
    reported: Mapping[str, StatusNotice] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Collected:
    """The result of one complete listing.

    ``found`` counts objects named like updates, and checkpoint files without an index. Each is
    either accepted or rejected; both tuples are in bytewise key order.

    ``layout`` is None if no header is valid, or if the valid ones disagree. All updates are then
    rejected.
    """

    found: int
    layout: TensorLayout | None
    accepted: tuple[Accepted, ...]
    rejected: tuple[Rejection, ...]
    disagreement: Disagreement | ConfigTie | None = None
    ignored: Mapping[str, int] = field(default_factory=dict)
    """Number of objects under the prefix that belong to no update, by suffix."""
    warnings: tuple[ModelWarning, ...] = ()
    convertible: tuple[str, ...] = ()
    """Keys of ignored files that ``upload`` could convert to updates."""
    attendance: Attendance | None = None
    """None if the round has no list of members."""
    lateness: Mapping[str, Lateness] = field(default_factory=dict)
    """The prefixes that were listed, oldest first. Empty if the round takes no late updates."""
    signature_bytes: int = 0
    """Length of an update's presigned URL without its key, or 0 if there are too few to matter."""
    etags: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The ETag of every listed object, by key. Empty if the round has no list of members."""
    model_metadata: Mapping[str, str] = field(default_factory=dict)
    """The ``passthrough`` metadata of ``updates.model``, if it is readable."""
    compares_identifiers: bool = False
    """Whether the layout has integer labels or indices, which must be equal."""

    @property
    def notices(self) -> list[Rejection]:
        """The entries of ``rejected`` by which sites sit the round out."""
        return [entry for entry in self.rejected if entry.code is RejectionCode.SAT_OUT]

    @property
    def faulty(self) -> list[Rejection]:
        """The entries of ``rejected`` that were meant as updates."""
        return [entry for entry in self.rejected if entry.code is not RejectionCode.SAT_OUT]

    @property
    def responses(self) -> dict[str, str]:
        """The ETags of the accepted updates and of the notices, by key."""
        updates = {entry.update.key: entry.update.etag for entry in self.accepted}
        return updates | {notice.key: notice.etag for notice in self.notices}


class Replacements:
    """The replacements that a round awaits. ``unusable`` returns the ETags, and is called once."""

    def __init__(self, unusable: Callable[[], Collection[str]]) -> None:
        self._load_unusable = unusable
        self._unusable: frozenset[str] | None = None

    def awaited(self, collected: Collected) -> list[str]:
        """Return the keys of updates and notices that are not replaced yet. Raises StoreError."""
        if self._unusable is None:
            self._unusable = frozenset(self._load_unusable())
        return [key for key, etag in collected.responses.items() if etag in self._unusable]


def describe_awaited(awaited: list[str]) -> str:
    """Describe the awaited replacements for the status message."""
    more = and_more(len(awaited) - 1)
    return f"waiting for clients to replace {awaited[0]}{more}, which an earlier run could not use"
