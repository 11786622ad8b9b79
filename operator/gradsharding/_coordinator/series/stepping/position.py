"""Describe where a series stands, for a runner to show. No I/O."""

from dataclasses import dataclass, replace

from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._coordinator.series.actions import Defer, OwnedRound, RetryRound
from gradsharding._coordinator.series.housekeeping.maintenance import SeriesStanding
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.skipped_rounds import ends_in_failure, latest_failures
from gradsharding.api.pointer import Pointer
from gradsharding.api.restarts import Restart
from gradsharding.api.series import ALL_DISCARDED, MORE_ROUNDS, ONLY_SCORES, UNSCORED, SeriesSpec
from gradsharding.errors.reason import Reason


@dataclass(frozen=True, slots=True)
class SeriesPosition:
    """The observed position of a series.

    ``ended`` is None while it runs, otherwise whether it succeeded. ``progress`` is None if the
    store was not queried.
    """

    reason: Reason
    message: str
    ended: bool | None = None
    suspended: bool = False
    number: int | None = None
    tries: int = 1
    last_round: int | None = None
    progress: SeriesProgress | None = None
    event: str = ""
    """The type of Event to post once: Normal, Warning, or empty if the rounds' Events suffice."""
    standing: SeriesStanding | None = None
    awaited: tuple[str, ...] = ()
    """The members whose updates, or else final evaluations, the series is waiting for."""
    expired: tuple[str, ...] | None = None
    """The members that need a new invitation, or None if the store was not queried."""
    restart: Restart | None = None
    """The last time that the series went back."""
    delivered: tuple[int, int] | None = None
    """The number of members that have delivered and their total, if the runner reports them."""
    is_tidying: bool = False
    """Whether only the work on its history keeps the series from finishing."""


def running(round_: OwnedRound) -> SeriesPosition:
    """Describe a series that waits for its round."""
    phase = Reason.COLLECTING if round_.is_collecting else Reason.AGGREGATING
    return SeriesPosition(
        round_.blocked_by or phase,
        round_.message,
        number=round_.number,
        tries=round_.tries,
        event="Warning" if round_.blocked_by else "",
        awaited=round_.awaited,
    )


def retrying(retry: RetryRound) -> SeriesPosition:
    """Describe the upcoming attempt at a failed round."""
    failed = retry.failed
    message = f"retrying round {failed.number} after {failed.message}"
    return SeriesPosition(
        Reason.COLLECTING, message, number=failed.number, tries=retry.tries, event="Warning"
    )


def abandoning(round_: OwnedRound) -> SeriesPosition:
    """Describe a series that stops its round in order to go back."""
    message = f"abandoning round {round_.number} because of spec.discardedRounds"
    return SeriesPosition(Reason.AGGREGATING, message, number=round_.number, tries=round_.tries)


def reconnecting(round_: OwnedRound) -> SeriesPosition:
    """Describe a series that replaces its round because the store settings have changed."""
    message = f"creating round {round_.number} again with the new spec.template.store; it keeps its updates"
    return SeriesPosition(
        Reason.COLLECTING, message, number=round_.number, tries=round_.tries, event="Normal"
    )


def resizing(round_: OwnedRound) -> SeriesPosition:
    """Describe a series that replaces its blocked round because ``memoryMiB`` has changed."""
    message = (
        f"restarting round {round_.number} with the new spec.template.function.memoryMiB; it "
        "keeps its updates"
    )
    return SeriesPosition(
        Reason.AGGREGATING, message, number=round_.number, tries=round_.tries, event="Normal"
    )


def lowering_quorum(round_: OwnedRound) -> SeriesPosition:
    """Describe a series that replaces its waiting round because ``minCount`` was lowered."""
    message = (
        f"restarting round {round_.number} with the lower spec.template.updates.minCount; it keeps "
        "its updates"
    )
    return SeriesPosition(
        Reason.COLLECTING, message, number=round_.number, tries=round_.tries, event="Normal"
    )


def widening(round_: OwnedRound) -> SeriesPosition:
    """Describe a series that replaces its round with one that has a larger sample."""
    message = (
        f"the sample of round {round_.number} has delivered too few updates, so the next members "
        "join it, with a new deadline"
    )
    return SeriesPosition(
        Reason.COLLECTING, message, number=round_.number, tries=round_.tries, event="Normal"
    )


def deferred(defer: Defer) -> SeriesPosition:
    """Describe a series that is paused, or whose model is missing."""
    if defer.cause is not None:
        return SeriesPosition(
            Reason.MODEL_MISSING, defer.cause, number=defer.number, event="Warning"
        )
    message = f"round {defer.number} will not start while spec.suspend is true"
    return SeriesPosition(Reason.SUSPENDED, message, number=defer.number)


def deferred_beside_rival(defer: Defer, opened: int) -> SeriesPosition:
    """Describe a paused series whose sites still train, because another runner opened a round."""
    position = deferred(defer)
    message = (
        f"{position.message}. Another runner has opened round {opened}, so sites may train until "
        "its deadline: stop that runner, or give both the same spec"
    )
    return replace(position, message=message)


def overtaken(number: int) -> SeriesPosition:
    """Describe a runner that leaves the series to another one."""
    message = (
        f"another runner has moved the series past round {number}, so this one waits: stop this "
        "one, give both the same spec, or stop the other and restart this one"
    )
    return SeriesPosition(Reason.POINTER_TAKEN, message, number=number, event="Warning")


def stopped(failed: OwnedRound) -> SeriesPosition:
    """Describe a series that a failed round has stopped. The remedy depends on the runner."""
    return SeriesPosition(
        Reason.ROUND_FAILED,
        f"round {failed.number}: {failed.message}",
        ended=False,
        number=failed.number,
        tries=failed.tries,
        event="Warning",
    )


def finished(
    series: SeriesSpec, progress: SeriesProgress, stored: Pointer | None
) -> SeriesPosition:
    """Describe a series that has no round left."""
    number = series.last_round if progress.stop is None else progress.stop.round
    message = f"{progress.succeeded} of {series.rounds} rounds succeeded"
    if progress.skipped:
        message += f"; failed and skipped: {len(progress.skipped)}"
    if progress.dropped:
        message += f"; discarded or abandoned: {len(progress.dropped)}"
    if progress.stop is not None:
        message += f"; {progress.stop.describe()}"
    if not series.rounds:
        message = ONLY_SCORES
    last = progress.last_successful_round
    failures = latest_failures(series, progress.skipped, last)
    if last is not None and progress.stop is None and ends_in_failure(failures, lambda: stored):
        model = f"s3://{series.template['output']['bucket']}/{series.output_key(last)}"
        message = (
            f"the last {len(failures)} rounds failed. The last good model is {model}: download "
            "it, or fix the cause that gradsharding report shows, and raise spec.rounds"
        )
        return SeriesPosition(
            Reason.ROUND_FAILED, message, ended=False, number=number, event="Warning"
        )
    if progress.succeeded or not series.rounds:
        return SeriesPosition(Reason.FINISHED, message, ended=True, number=number, event="Normal")
    if progress.dropped:
        message = ALL_DISCARDED
    elif series.secure is not None:
        message += f". {MORE_ROUNDS}"
    return SeriesPosition(Reason.ROUND_FAILED, message, ended=False, number=number, event="Warning")


def unscored(final: SeriesPosition) -> SeriesPosition:
    """Describe a series without rounds that has no result. Its pointer still asks for scores."""
    return replace(final, reason=Reason.NO_SCORES, message=UNSCORED, ended=False, event="Warning")


def tidying(final: SeriesPosition) -> SeriesPosition:
    """Describe a series whose rounds are done, but whose history is still being worked through."""
    message = f"{final.message}; ranking and pruning the earlier rounds"
    return SeriesPosition(Reason.AGGREGATING, message, number=final.number, is_tidying=True)


def evaluating(final: SeriesPosition, awaited: tuple[str, ...]) -> SeriesPosition:
    """Describe a series whose rounds are done, but whose best model may still change."""
    whose = describe_members(awaited) if awaited else "the final model"
    message = f"{final.message}; waiting for the evaluation of {whose}"
    return SeriesPosition(Reason.EVALUATING, message, number=final.number, awaited=awaited)
