"""What the Kopf handlers of one round remember between their calls. A restart loses it."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import kopf


@dataclass(slots=True)
class HandlerState:
    """The state of one round's handlers. Times are seconds on the operator's monotonic clock.

    Three handlers in ``kube/handlers.py`` share it:

    - ``run_round``, Kopf's daemon, calls ``schedule`` after each reconciliation, ``record_write``
      when it writes the status, and ``end`` once the round has succeeded or failed.
    - ``clean_up`` calls ``record_cleanup`` if the round is deleted, which can happen at any time.
    - ``on_round_over`` calls ``record_over`` when Kubernetes reports the round as finished or gone.
    """

    due: float = 0.0
    """The time of the next reconciliation."""
    longest_wait: float = 0.0
    """How long the daemon may wait before it returns to Kopf."""
    generation: int | None = None
    """The generation that was last reconciled."""

    status: Mapping[str, Any] = field(default_factory=dict)
    """The status that was last handed to Kopf for writing."""
    written_at: float = -math.inf
    written_over: str | None = None
    """The round's resourceVersion before the last write. While the watched object still has it, Kopf
    has not seen that write, and another one would conflict."""

    has_ended: bool = False
    """Whether this operator finished the round. ``status`` is then final."""
    is_cleaned_up: bool = False
    left_nothing: bool = False
    """Whether the cleanup proved that the store holds nothing of the round."""
    is_gone: bool = False

    @staticmethod
    def of(memo: kopf.Memo) -> HandlerState:
        """Return the state in a round's memo, which Kopf keeps while the object exists."""
        state: HandlerState = memo.setdefault("state", HandlerState())
        return state

    def seconds_to_wait(self, now: float, generation: int) -> float:
        """Return how long the daemon should wait, or 0 if it should reconcile at once."""
        # A new generation means that the round was suspended or resumed, or has other members.
        if generation != self.generation or now >= self.due:
            return 0.0
        return min(self.due - now, self.longest_wait)

    def schedule(self, *, due: float, generation: int, longest_wait: float) -> None:
        """Note that ``generation`` has just been reconciled, and set when to reconcile again."""
        self.due = due
        self.generation = generation
        self.longest_wait = longest_wait

    def record_write(self, status: Mapping[str, Any], resource_version: str, now: float) -> None:
        """Note that a status was put into Kopf's patch."""
        self.status = status
        self.written_at = now
        self.written_over = resource_version

    def postpone_write(self, interval: float) -> None:
        """Leave a minor change of the status unwritten until ``interval`` after the last write.

        Only a reconciliation writes the status, and the next one may be minutes away. It is
        therefore brought forward to that time.
        """
        self.due = min(self.due, self.written_at + interval)

    def end(self) -> None:
        """Stop reconciling. The daemon only repeats the last write until Kopf sees it."""
        self.has_ended = True

    def record_cleanup(self, *, left_nothing: bool) -> None:
        """Note that the cleanup of the deleted round has ended, successfully or not."""
        self.is_cleaned_up = True
        self.left_nothing = left_nothing

    def record_over(self, *, is_gone: bool) -> None:
        """Note that the watched object has a terminal status, or no longer exists."""
        self.is_gone = is_gone
