"""Hand a round's status and Events to Kopf, which sends them to the Kubernetes API."""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any

import kopf

from gradsharding.kube.operator import Operator
from gradsharding.kube.rounds.handler_state import HandlerState
from gradsharding.kube.rounds.status import RoundObservation, is_terminal, must_write, project


class StatusWriter:
    """Write one round's status during one call of its daemon.

    ``body`` is Kopf's live view of the round. Kopf applies ``patch`` after the call, and passes a
    write that hit a conflict on to the next call's patch.
    """

    def __init__(
        self, operator: Operator, state: HandlerState, body: kopf.Body, patch: kopf.Patch
    ) -> None:
        self._operator = operator
        self._state = state
        self._body = body
        self._patch = patch

    @property
    def latest(self) -> Mapping[str, Any]:
        """The last written status, or else the watched one, which can lag behind a write."""
        return self._state.status or dict(self._body.get("status", {}))

    async def report(
        self, old: Mapping[str, Any], observed: RoundObservation, generation: int
    ) -> None:
        """Write the status that follows ``old`` and post its Events, or postpone a minor change."""
        operator = self._operator
        new = project(old, observed, self._body["spec"], generation, operator.clock())
        since_write = operator.monotonic() - self._state.written_at
        interval = operator.timing.counters
        if observed.finished is not None or must_write(old, new, since_write, interval):
            await self.write(new)
            self._post_events(old, new, observed.rejection)
        elif new != old:
            self._state.postpone_write(interval)

    async def write(self, status: Mapping[str, Any]) -> None:
        """Put a status into Kopf's patch, replacing any write that hit a conflict."""
        await self._await_previous_write()
        version = self._body["metadata"]["resourceVersion"]
        self._state.record_write(status, version, self._operator.monotonic())
        self._patch.fns[:] = [partial(_set_status, status=status)]

    async def _await_previous_write(self) -> None:
        """Wait up to a second for the watch to report the previous write.

        A patch is conditional on the last watched resourceVersion, so it would conflict until then.
        """
        for _ in range(100):
            if self._body["metadata"]["resourceVersion"] != self._state.written_over:
                return
            await asyncio.sleep(0.01)

    def _post_events(self, old: Mapping[str, Any], new: Mapping[str, Any], rejection: str) -> None:
        uid = self._body["metadata"]["uid"]
        for kind, reason, message in self._operator.reporter.events(uid, old, new, rejection):
            kopf.event(self._body, type=kind, reason=reason, message=message)


def _set_status(body: dict[str, Any], status: Mapping[str, Any]) -> None:
    if not is_terminal(body.get("status", {})):  # otherwise another operator finished first
        body.setdefault("status", {}).update(status)
