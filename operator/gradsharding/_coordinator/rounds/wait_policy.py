"""Decide which trouble a round waits for instead of failing, by who would repair it."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitPolicy:
    """The waits of one round. By default, it is a single round, whose caller can run it again.

    Attributes:
        keeps_deadline: Store the collection deadline, and prefer a stored one to the round's start.
            A round that this process finds overdue without a quorum gets a new one.
        keeps_result: Do not discard a manifest whose output is gone. Another runner of the series
            may have finished the round, and pruned its model since.
        awaits_platform: Wait for an unusable platform instead of failing.
        awaits_store: Wait while the functions cannot use the store, or it takes no updates.
        awaits_silent: Returns whether to renew the deadline if only silent sites keep the round
            from its quorum. It is a function, because the user may edit that during the round.
        times_updates: Record how long the round waited for each member.
    """

    keeps_deadline: bool = False
    keeps_result: bool = False
    awaits_platform: bool = False
    awaits_store: bool = False
    awaits_silent: Callable[[], bool] = lambda: False
    times_updates: bool = False

    @property
    def is_in_series(self) -> bool:
        """Whether the round belongs to a series or a trial. Only those keep a pruned result."""
        return self.keeps_result


SINGLE_ROUND = WaitPolicy()

TRIAL = WaitPolicy(keeps_deadline=True, keeps_result=True, awaits_platform=True)
"""Nobody would repair the store of a trial, or bring its sites back. They queue for workers, so the
time until an update arrives says nothing about its site."""

SERIES = WaitPolicy(
    keeps_deadline=True,
    keeps_result=True,
    awaits_platform=True,
    awaits_store=True,
    times_updates=True,
)
"""An outage may cost a series time, but never a round. Its spec supplies ``awaits_silent``."""
