"""Record the members whose access document lapsed before a runner renewed it.

Such a site cannot read its renewed document, so it needs a new invitation. The renewal erases the
evidence, and therefore the mark is stored first. The marks of a series are one object beside the
documents: earlier releases reject a document whose runner record has an unknown key, and ``watch``
should not have to read URLs.
"""

import json
import logging
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime

from gradsharding._coordinator.members.documents import Entry
from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._shared.documents.evaluation import evaluation_key
from gradsharding._shared.secure.phases import Phase, message_key, published_key
from gradsharding._shared.store import Bucket
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning, StoreRefused, TooManyObjects
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.names import member_of

_log = logging.getLogger("gradsharding.members")

REMEDY = "Run gradsharding invite for each of them, and send each site its new file"
_POD_REMEDY = (
    "The operator renews their Secrets, so a pod that mounts one rejoins by itself. Send any other "
    "site the invitation in its Secret"
)

_VERSION = 1
_MAX_LISTED = 50_000

_IN_FLIGHT_SECONDS = 60
"""The time by which an upload may outlast its keys, since a store checks them when the request begins."""


@dataclass(frozen=True, slots=True)
class Mark:
    """The record of one expired member. Times are in Unix seconds.

    Attributes:
        invited: The time of the invitation that lapsed. ``invite`` of any release changes that time
            in the document, which voids the mark.
        since: Only an upload from this time on shows that the site has access. It is when a runner
            noticed the lapse, or somewhat later if the keys were replaced.
    """

    invited: float
    since: int


def marks_key(pointer_key: str) -> str:
    """Return the key of the marks. It is a hidden file, which rounds never copy as a config file."""
    return f"{pointer_key}.access/.expired.json"


def read_marks(home: Bucket, pointer_key: str) -> dict[str, Mark]:
    """Read the marks by member. A missing or damaged object has none. Raises StoreError."""
    body = home.get(marks_key(pointer_key))
    if body is None:
        return {}
    try:
        rows = json.loads(body)["members"]
        return {name: Mark(float(row["invited"]), int(row["since"])) for name, row in rows.items()}
    except ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError:
        _log.info("ignoring the damaged object %s/%s", home.name, marks_key(pointer_key))
        return {}


def remedy_for(names: Iterable[str], with_secret: Container[str]) -> str:
    """Say how expired members regain access, given those whose Secrets the runner writes."""
    return _POD_REMEDY if all(name in with_secret for name in names) else REMEDY


def expiry_warning(names: Sequence[str], with_secret: Container[str] = ()) -> ModelWarning:
    """Name the expired members, with the remedy."""
    remedy = remedy_for(names, with_secret)
    return ModelWarning(
        WarningCode.INVITATION_EXPIRED,
        f"the access of {describe_members(names)} expired before a runner renewed it, or ended "
        f"with the store keys that signed it. {remedy}",
    )


class ExpiredMembers:
    """Keeps the marks of one series. Not thread-safe.

    ``scored_since`` returns, by member, a time after which it is known to have sent an evaluation.
    """

    def __init__(
        self,
        updates: Bucket,
        home: Bucket,
        pointer_key: str,
        scored_since: Callable[[], Mapping[str, float]] = dict,
    ) -> None:
        self._scored_since = scored_since
        self._updates = updates
        self._home = home
        self._pointer_key = pointer_key
        self._marks: dict[str, Mark] = {}
        self._stored: dict[str, Mark] = {}
        self._etag: str | None = None
        """The ETag that ``_stored`` was read at, or None if there was no object."""
        self._uploaders: dict[int, set[str]] = {}
        """The marked members that have an upload, for each round that the last review listed."""

    @property
    def names(self) -> tuple[str, ...]:
        """The members that were expired at the last review."""
        return tuple(sorted(self._marks))

    def locked_out_of(self, number: int) -> tuple[str, ...]:
        """Return the expired members, except those that uploaded for this round in time."""
        uploaders = self._uploaders.get(number, set())
        return tuple(name for name in self.names if name not in uploaders)

    def review(
        self,
        series: SeriesSpec,
        pointer: Pointer | None,
        invitations: Mapping[str, Sequence[Entry]],
        etags: Mapping[str, str],
        now: float,
        with_secret: Container[str],
    ) -> bool:
        """Add and clear marks. Call it before renewing. Without marks, it makes no request.

        ``invitations`` and ``etags`` come from one listing of the access prefix. Returns False if
        another runner has changed the marks since. Raises StoreError.
        """
        key = marks_key(self._pointer_key)
        etag = etags.get(key)
        if etag != self._etag:
            self._stored = read_marks(self._home, self._pointer_key)
            self._marks = dict(self._stored)
            self._etag = etag
        known = set(self._marks)
        self._marks = self._after_lapses(series, invitations, now, with_secret)
        for name in sorted(self._marks.keys() - known):
            _log.info("series %s: the access of %r expired before its renewal", series.name, name)
        self._uploaders = {}
        if pointer is not None and self._marks:
            # An update can arrive between the last review of a round and its close.
            previous = max(series.first_round, pointer.round - 1)
            for number in {*series.earlier_rounds(pointer.round), previous, pointer.round}:
                self._note_uploads(series, pointer, number)
            self._note_evaluations(series, pointer)
        if self._marks == self._stored:
            return True
        rows = {name: asdict(mark) for name, mark in self._marks.items()}
        body = json.dumps({"version": _VERSION, "members": rows}).encode()
        if etag is None:
            return self._home.put_new(key, body)
        return self._home.put_over(key, body, etag)

    def _after_lapses(
        self,
        series: SeriesSpec,
        invitations: Mapping[str, Sequence[Entry]],
        now: float,
        with_secret: Container[str],
    ) -> dict[str, Mark]:
        """Mark the lapsed documents, and forget members that were removed or invited again."""
        marks = {}
        for member in series.members or ():
            mark = self._marks.get(member.name)
            # A document that cannot be read now says nothing either way.
            if entries := invitations.get(member.name):
                mark = _mark_for(entries[-1], mark, now, has_secret=member.name in with_secret)
            if mark is not None:
                marks[member.name] = mark
        return marks

    def _note_uploads(self, series: SeriesSpec, pointer: Pointer, number: int) -> None:
        """Clear the marks of the members that have delivered to a round since their lapse."""
        prefix = series.updates_location(number)[1]
        try:
            uploads = list(self._updates.list(prefix, _MAX_LISTED))
        except (StoreRefused, TooManyObjects) as error:  # the round reports it
            _log.debug(
                "series %s: cannot list the updates of round %d: %s", series.name, number, error
            )
            return
        # In a secure round, a site cannot upload its update before the round has started.
        first_messages = {message_key(prefix, Phase.KEYS, name): name for name in self._marks}
        # Once the sites train, an earlier message does not show that an update will follow.
        shares = published_key(prefix, Phase.SHARES)
        is_training = any(upload.key == shares for upload in uploads)
        for upload in uploads:
            name = first_messages.get(upload.key) or member_of(upload.key, prefix)
            if name not in self._marks:
                continue
            if _unix_time(upload.last_modified) >= self._marks[name].since:
                del self._marks[name]
            elif is_training and upload.key in first_messages:
                continue
            elif upload.etag not in pointer.unusable:
                self._uploaders.setdefault(number, set()).add(name)

    def _note_evaluations(self, series: SeriesSpec, pointer: Pointer) -> None:
        """Clear the marks of the members that have scored since. An evaluator sends nothing else."""
        marked = [name for name in series.scorers if name in self._marks]
        if not marked or pointer.evaluation is None:
            return
        try:
            listed = self._home.list(pointer.evaluation, _MAX_LISTED)
            uploaded = {upload.key: _unix_time(upload.last_modified) for upload in listed}
        except (StoreRefused, TooManyObjects) as error:  # the evaluations' keeper reports it
            _log.debug("series %s: cannot list the evaluations: %s", series.name, error)
            return
        for name in marked:
            current = uploaded.get(evaluation_key(pointer.evaluation, name), 0.0)
            # An evaluator that lags never scores the current model, and retention deletes its files.
            earlier = self._scored_since().get(name, 0.0)
            if max(current, earlier) >= self._marks[name].since:
                del self._marks[name]


def _unix_time(last_modified: str) -> float:
    return datetime.fromisoformat(last_modified).timestamp()


def _mark_for(entry: Entry, known: Mark | None, now: float, *, has_secret: bool) -> Mark | None:
    """Return the mark that a member has, given its document and its mark so far."""
    if known is not None and known.invited != entry.record.invited:
        known = None
    if now < entry.expires:
        return known
    if known is not None and known.since >= entry.expires:
        return known  # the same lapse, whose renewal has failed so far
    if entry.expires <= entry.record.signed:
        # Its keys were replaced, perhaps just after an upload that the store dates to this second.
        # One that is still in flight proves nothing either, but a pod soon rejoins by itself.
        margin = 1 if has_secret else _IN_FLIGHT_SECONDS
        return Mark(entry.record.invited, int(now) + margin)
    return Mark(entry.record.invited, int(now))
