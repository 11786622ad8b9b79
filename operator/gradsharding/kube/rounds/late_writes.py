"""Remove objects that abandoned invocations write after a round ends, once their URLs expire."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from gradsharding.errors import GradsShardingError
from gradsharding.errors.reason import Reason
from gradsharding.kube.rounds.reconciler import RoundReconciler
from gradsharding.kube.rounds.status import find_condition, is_terminal, parse_time
from gradsharding.kube.rounds.write_guard import is_missing_bucket, is_untouched
from gradsharding.kube.runtime.availability import classify_api_error
from gradsharding.kube.runtime.timing import OperatorTiming

log = logging.getLogger(__name__)

AFTER_SECONDS = 1500.0
"""Delay from the end of a round to its cleanup, longer than the lifetime of any of its URLs.

URLs are signed before the end and cover function startup (at most 120 s), ``timeoutSeconds`` (at
most 900) and a 60 s margin. The remainder allows for requests that started before expiry.
"""

WITHIN_SECONDS = 86_400.0
"""Older rounds are skipped, so that a restarted operator does not query the store for each one."""

MAX_CONCURRENT = 8
"""Maximum number of rounds cleaned up concurrently."""


@dataclass(slots=True)
class _Ended:
    """A finished round and its cleanup schedule."""

    body: Mapping[str, Any]
    reconciler: RoundReconciler | None
    keep_outcomes: bool
    due: float
    until: float
    is_error_logged: bool = False


class LateWrites:
    """Track, by UID, finished or deleted rounds whose functions may still write.

    ``make_reconciler`` is called for a round that this process did not run. ``clock`` returns
    Unix seconds.
    """

    def __init__(
        self,
        make_reconciler: Callable[[Mapping[str, Any]], RoundReconciler],
        clock: Callable[[], float],
        timing: OperatorTiming,
    ) -> None:
        self._make_reconciler = make_reconciler
        self._clock = clock
        self._timing = timing
        self._waiting: dict[str, _Ended] = {}
        self._done: dict[str, float] = {}

    def schedule(self, body: Mapping[str, Any], reconciler: RoundReconciler | None) -> None:
        """Schedule cleanup of a finished or deleted round.

        ``reconciler`` is the one that ran it here, whose credentials outlive their Secret.
        """
        uid = body["metadata"]["uid"]
        status = body.get("status", {})
        now = self._clock()
        ended_at = (
            parse_time(status["completionTime"])
            if is_terminal(status) and "completionTime" in status
            else now
        )
        until = ended_at + WITHIN_SECONDS
        is_known = uid in self._waiting or uid in self._done
        succeeded = find_condition(status, "Succeeded")
        # The objects of a round that an incompatible release started are unknown.
        is_foreign = succeeded.get("reason") == Reason.INCOMPATIBLE_RELEASE
        if is_known or now > until or is_foreign or is_untouched(body):
            return
        # Keep the outcome of a failed round. Success or early deletion leaves nothing.
        has_failed = succeeded.get("status") == "False"
        self._waiting[uid] = _Ended(body, reconciler, has_failed, ended_at + AFTER_SECONDS, until)

    async def clear(self) -> None:
        """Clean up all rounds that are due; an empty round store costs one listing.

        Once all are done, raises the first error that came from neither a store nor the
        Kubernetes API.
        """
        now = self._clock()
        gate = asyncio.Semaphore(MAX_CONCURRENT)
        self._done = {uid: until for uid, until in self._done.items() if now <= until}
        due = [(uid, ended) for uid, ended in self._waiting.items() if now >= ended.due]

        async def clear_one(uid: str, ended: _Ended) -> None:
            is_done = False
            try:
                async with gate:
                    is_done = await self._clear(ended)
            finally:
                if is_done or now > ended.until:
                    del self._waiting[uid]
                    self._done[uid] = ended.until
                else:
                    ended.due = now + self._timing.late_retry

        # A bug in one cleanup must not block the others.
        ends = await asyncio.gather(
            *(clear_one(uid, ended) for uid, ended in due), return_exceptions=True
        )
        for end in ends:
            # Kopf cancels these tasks when its loop restarts; their rounds stay scheduled.
            if isinstance(end, Exception):
                raise end

    async def _clear(self, ended: _Ended) -> bool:
        """Remove one round's late writes; return False if its store or Secret is unavailable."""
        meta = ended.body["metadata"]
        where = {"namespace": meta["namespace"], "round": meta["name"]}
        reconciler = ended.reconciler or self._make_reconciler(ended.body)
        try:
            async with asyncio.timeout(self._timing.late_timeout):
                removed = await reconciler.remove_late(ended.body, ended.keep_outcomes)
        except Exception as error:
            if not isinstance(error, GradsShardingError) and classify_api_error(error, "") is None:
                raise
            if is_missing_bucket(error):
                return True
            if not ended.is_error_logged:
                log.info("cannot check for late writes: %s", type(error).__name__, extra=where)
            ended.is_error_logged = True
            return False
        if removed:
            log.info("removed %d objects written after the round ended", removed, extra=where)
        return True
