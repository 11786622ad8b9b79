"""Choose the next action of a series from its rounds and its progress.

The operator and the SDK share these functions. They are pure, so every process reaches the same
decision, also after a crash. At most one round of a series is unfinished, apart from the cleanup
of its predecessor. Its name follows from its number, so concurrent creators produce one round. To
retry a round, the caller records the attempt number first and then deletes the round.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from gradsharding._coordinator.rounds.state.rejections import RoundRejections
from gradsharding._coordinator.series.edits import lowers_quorum, members_of
from gradsharding._coordinator.series.progress import RoundEnd, SeriesProgress
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors.reason import Reason


@dataclass(frozen=True, slots=True)
class OwnedRound:
    """A round that the series has created, as its runner last saw it.

    Attributes:
        number: The round's number.
        uid: Names the round's folder in the store.
        tries: The attempts of its number, including this one.
        end: None while it runs.
        spec: The spec that it runs with, which may predate an edit. None if that is unknown.
        is_collecting: Whether it still accepts updates.
        opened: The Unix time at which it began to collect, or None while it is suspended.
        rejections: The members' rejected updates, or None until it has listed its updates.
        awaited: The members that it waits for.
        blocked_by: The reason why it cannot proceed, if any.
        is_committed: Whether a round that has not ended yet only has its cleanup left to do.
        message: Its activity, or the reason and message that it ended with.
        has_finished_shards: Whether starting again would repeat the work of a whole function.
    """

    number: int
    uid: str
    tries: int
    end: RoundEnd | None
    spec: RoundSpec | None = None
    is_collecting: bool = False
    opened: float | None = None
    rejections: RoundRejections | None = None
    awaited: tuple[str, ...] = ()
    blocked_by: Reason | None = None
    message: str = ""
    is_committed: bool = False
    has_finished_shards: bool = False


@dataclass(frozen=True, slots=True)
class CreateRound:
    """Create the round with this number, as attempt ``tries``."""

    number: int
    tries: int


@dataclass(frozen=True, slots=True)
class RetryRound:
    """Delete the round, so that it can be created again as attempt ``tries``."""

    failed: OwnedRound
    tries: int


@dataclass(frozen=True, slots=True)
class Wait:
    """Wait for the running round."""

    running: OwnedRound


@dataclass(frozen=True, slots=True)
class Abandon:
    """Stop the running round, because the series has gone back and its model would not count."""

    running: OwnedRound


@dataclass(frozen=True, slots=True)
class Reconnect:
    """Delete the running round, to create the same attempt with the series' new store settings."""

    running: OwnedRound


@dataclass(frozen=True, slots=True)
class Resize:
    """Delete a round that waits for its platform, to create it with the series' new memory."""

    running: OwnedRound


@dataclass(frozen=True, slots=True)
class Defer:
    """Do not start the round with this number.

    ``cause`` says that the model which the series went back to is missing. If it is None, the
    series is suspended.
    """

    number: int
    cause: str | None = None


@dataclass(frozen=True, slots=True)
class Fail:
    """Stop until the user deletes the failed round or changes the series."""

    failed: OwnedRound


@dataclass(frozen=True, slots=True)
class Finish:
    """End the series, because its last round is done."""


Action = CreateRound | RetryRound | Wait | Abandon | Reconnect | Resize | Defer | Fail | Finish

_CURABLE_BY_MEMORY = {
    Reason.DISK_UNUSABLE,
    Reason.FEATURE_DISABLED,
    Reason.FUNCTION_OUTDATED,
    Reason.FUNCTION_REJECTED,
    Reason.FUNCTION_TOO_SMALL,
}
_CONNECTION_ERRORS = (
    Reason.SECRET_UNUSABLE,
    Reason.ENDPOINT_REFUSED,
    Reason.STORE_DENIED,
    Reason.STORE_UNREACHABLE,
    Reason.STORE_UNSUPPORTED,
)


def next_action(
    series: SeriesSpec,
    progress: SeriesProgress,
    owned: Mapping[int, OwnedRound],
    recorded: tuple[int, int],
) -> Action:
    """Return the next action.

    ``owned`` has the existing rounds by number. ``recorded`` is the last recorded pair of a round's
    number and its current or upcoming attempt.
    """
    running = [number for number in sorted(owned) if _is_awaited(owned[number], progress)]
    if running and running[0] in progress.dropped:
        return Abandon(owned[running[0]])
    if running and _must_reconnect(series, progress, owned[running[0]]):
        return Reconnect(owned[running[0]])
    if running and _must_resize(series, progress, owned[running[0]]):
        return Resize(owned[running[0]])
    if running:  # includes a round whose status lags behind the store
        return Wait(owned[running[0]])
    if progress.missing_model is not None:
        number = series.last_round if progress.current is None else progress.current
        return Defer(number, progress.missing_model)
    if series.suspend and not series.rounds:
        return Defer(series.first_round)
    if progress.current is None:
        return Finish()
    tries = recorded[1] if recorded[0] == progress.current else 1
    round_ = owned.get(progress.current)
    if round_ is None:
        return Defer(progress.current) if series.suspend else CreateRound(progress.current, tries)
    if series.suspend:
        return Defer(progress.current)
    if round_.end is not RoundEnd.FAILED:  # it succeeded, but its output has been deleted
        return RetryRound(round_, tries)
    if round_.tries < series.tries or tries > round_.tries:
        return RetryRound(round_, max(round_.tries + 1, tries))
    return Fail(round_)


def _is_awaited(round_: OwnedRound, progress: SeriesProgress) -> bool:
    """Return whether the series must wait for a round.

    Only the direct successor overtakes a cleanup. One that is stuck therefore soon shows in the
    series' status, and a series finishes after all of its rounds.
    """
    is_overtaken = round_.is_committed and progress.current == round_.number + 1
    return round_.end is None and not is_overtaken


def _must_reconnect(series: SeriesSpec, progress: SeriesProgress, round_: OwnedRound) -> bool:
    """Return whether to replace a round, whose own store settings are immutable."""
    if round_.spec is None:
        return False
    if _connection(round_.spec) == _connection(series.round(round_.number, None)):
        return False
    if round_.blocked_by in _CONNECTION_ERRORS:
        return True
    # A collecting round loses no work, and can still clean up while the old settings are valid.
    would_start_again = round_.number == progress.current and not series.suspend
    return round_.is_collecting and round_.opened is not None and would_start_again


def _must_resize(series: SeriesSpec, progress: SeriesProgress, round_: OwnedRound) -> bool:
    """Return whether to replace a round that another ``memoryMiB`` may unblock.

    More memory avoids temporary files, for example. A round that can proceed keeps its own.
    """
    is_curable = round_.blocked_by in _CURABLE_BY_MEMORY
    if round_.blocked_by is Reason.FUNCTIONS_NOT_STARTING:
        # Functions that have run before may only be between nodes, which is no reason to start over.
        is_curable = not round_.has_finished_shards
    if round_.spec is None or not is_curable:
        return False
    wanted = series.round(round_.number, None).function.memory_mib
    would_start_again = round_.number == progress.current and not series.suspend
    return wanted != round_.spec.function.memory_mib and would_start_again


def must_lower_quorum(series: SeriesSpec, round_: OwnedRound) -> bool:
    """Return whether to replace a round that is stuck below a ``minCount`` that has been lowered.

    Its successor, to which the edit would usually apply, might never start.
    """
    spec = round_.spec
    if spec is None or spec.secure is not None or not round_.is_collecting or series.suspend:
        return False
    members = members_of(series, spec)
    lacks_members = members is not None and len(members) < spec.updates.min_count
    is_stuck = lacks_members or round_.blocked_by is Reason.MEMBERS_SILENT
    return is_stuck and lowers_quorum(series, spec)


def _connection(spec: RoundSpec) -> tuple[str | None, ...]:
    """Omit settings that an outdated CRD drops, or every new round would be replaced too."""
    store = spec.store
    return store.endpoint, store.region, store.credentials_secret_name, store.ca_secret_name


def attempt_to_record(number: int, tries: int, recorded: tuple[int, int]) -> tuple[int, int]:
    """Return the (number, attempt) pair to record. A stale observation never lowers the attempt."""
    return number, max(tries, recorded[1] if recorded[0] == number else 1)


def rounds_to_delete(
    series: SeriesSpec, owned: Mapping[int, OwnedRound], current: int | None
) -> list[OwnedRound]:
    """Return the ended rounds that exceed ``history``, oldest first, except the current one."""
    ended = sorted(number for number, owned_round in owned.items() if owned_round.end is not None)
    excess = ended[: max(0, len(ended) - series.history)]
    return [owned[number] for number in excess if number != current]
