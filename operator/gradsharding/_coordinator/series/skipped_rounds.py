"""Keep a skipped round skipped while a later round depends on that.

Running it again would change the model from which the later round starts. Sites of earlier releases
would not notice, and would deliver what they had trained from the old one. Each round's record lists
the rounds that were skipped when it opened, so neither an edit of ``onRoundFailure`` nor a stale
runner can take that back.
"""

from collections.abc import Callable, Iterable, Iterator, Sized

from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.records import RoundRecord, read_record
from gradsharding._shared.store import Bucket
from gradsharding._shared.text import abbreviate
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.series import SKIP, SeriesSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

_MAX_NAMED = 5
_FAILURES_IN_A_ROW = 3
"""So many failed rounds are no longer bad luck: a series warns, or fails if it ends with them."""


def announced_round(series: SeriesSpec, pointer: Pointer | None) -> int | None:
    """Return the pointer's round, unless the series has used up its rounds.

    A round that has stopped the series counts as open, because slow sites may still train for it.
    """
    if pointer is None or pointer.state is SeriesState.FINISHED:
        return None
    has_success = pointer.model is not None and pointer.model.key != series.initial_model
    if pointer.has_ended and pointer.round == pointer.rounds and not has_success:
        return None  # a series that has skipped every round is Failed too
    return pointer.round


def own_record(series: SeriesSpec, output: Bucket, number: int) -> RoundRecord | None:
    """Return the record of a round that this series has opened and not dropped. Raises StoreError."""
    if series.restarts.drops(number):
        return None
    record = read_record(output, series.output_key(number))
    return None if record is None or record.conflict(series) else record


def has_passed(record: RoundRecord, number: int | None, before: int | None) -> bool:
    """Return whether a round opened in place of ``number``, on the model of the round ``before``."""
    return number in record.skipped and record.before == before


def lacks_result_of(record: RoundRecord, succeeded: int | None) -> bool:
    """Return whether a round opened without the round ``succeeded``, which finished only later."""
    if succeeded is None or succeeded not in record.skipped:
        return False
    return record.before is None or record.before < succeeded


def rounds_that_passed(
    series: SeriesSpec, output: Bucket, number: int, before: int | None
) -> Iterator[tuple[int, RoundRecord]]:
    """Yield the rounds that opened in place of ``number``, in order. Raises StoreError."""
    for later in range(number + 1, series.last_round + 1):
        record = own_record(series, output, later)
        if record is None or not has_passed(record, number, before):
            return
        yield later, record


def latest_failures(series: SeriesSpec, skipped: Iterable[int], last: int | None) -> list[int]:
    """List the ``skipped`` rounds that follow the success ``last`` and the latest restart."""
    earliest = series.first_round if last is None else last + 1
    if series.restarts.latest is not None:
        earliest = max(earliest, series.restarts.latest.round)
    return [number for number in skipped if earliest <= number <= series.last_round]


def ends_in_failure(failures: Sized, read_pointer: Callable[[], Pointer | None]) -> bool:
    """Return whether a series with no round left has failed because of its ``latest_failures``."""
    if len(failures) < _FAILURES_IN_A_ROW:
        return False
    pointer = read_pointer()
    return pointer is None or pointer.state is not SeriesState.FINISHED  # sites have taken that


def skip_warnings(series: SeriesSpec, progress: SeriesProgress) -> tuple[ModelWarning, ...]:
    """Warn about the rounds that were skipped since the last success or restart. No requests."""
    last = progress.last_successful_round
    kept = latest_failures(series, progress.skipped, last)
    if series.on_round_failure == SKIP and len(kept) >= _FAILURES_IN_A_ROW:
        return (_failing_warning(kept[0], last if series.secure is None else None),)
    may_repeat = series.on_round_failure != SKIP and series.secure is None
    if not kept or not may_repeat or progress.current is None:
        return ()
    message = (
        f"spec.onRoundFailure applies from round {progress.current} on. Repeating the skipped "
        f"rounds ({abbreviate(kept, _MAX_NAMED)}) would change the model that sites got for that "
        "round: raise spec.rounds to make up for them"
    )
    return (ModelWarning(WarningCode.ROUND_NOT_REPEATED, message),)


def _failing_warning(first: int, discardable: int | None) -> ModelWarning:
    """Only advise, because an outage fails rounds too, and then the series recovers by itself."""
    message = (
        f"every round from round {first} on has failed, and each uses up spec.rounds. "
        "gradsharding report says why. If the sites' training diverges, lower their learning rate"
    )
    if discardable is not None:
        message += (
            f". The last model, that of round {discardable}, may then be ruined: to go back, add "
            f"{discardable} or an earlier round to spec.discardedRounds, and raise spec.rounds"
        )
    return ModelWarning(WarningCode.ROUNDS_FAILING, message)
