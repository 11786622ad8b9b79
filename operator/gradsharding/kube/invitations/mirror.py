"""Copy the invitations of one series to its members' Secrets.

The access document is the only record of an invitation, so nothing here revokes or issues one, and
the operator may stop at any request. The invariants are:

- A patch is conditional on the read in which the Secret's type and owner were checked.
- The spec is confirmed after the invitations were signed and before one is written. An operator
  that has missed a removal would otherwise hand the member a new invitation.
- A Secret that the spec no longer names is left alone, so that its site can read the notice.
- A Secret that cannot be written holds up neither the others nor the series.
- A refusal keeps an empty Secret empty, but never stops a renewal or a replacement.
"""

import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from gradsharding._coordinator.members.delivery import Delivery
from gradsharding._coordinator.rounds.state.timing import Cadence
from gradsharding._shared.store.clock import monotonic_for
from gradsharding._shared.text import abbreviate
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.kube.invitations.api import SecretsApi
from gradsharding.kube.invitations.secret import Copy, Unusable, check_writable, copy_in, patch_for
from gradsharding.kube.runtime.timing import OperatorTiming

log = logging.getLogger(__name__)

_TURN_SECONDS = 2.0
"""After this time, ``write`` leaves the remaining Secrets to its next call."""

_READS_PER_INTERVAL = 10
_ATTEMPTS = 3
_NAMES_SHOWN = 3
_NO_POINTER = "the series has no spec.pointer, which invitations need: add one"


@dataclass(slots=True)
class _Target:
    """The last known state of one member's Secret. Times are on the monotonic clock."""

    name: str
    backoff: Cadence
    copy: Copy | None = None
    problem: str = ""
    read_at: float = 0.0
    due: float = 0.0
    """When to read it even if its copy is current."""

    def is_due(self, delivery: Delivery, unix_time: float, now: float) -> bool:
        is_outdated = self.copy is not None and self.copy.is_outdated(delivery, unix_time)
        return is_outdated or now >= self.due


class SecretMirror:
    """The Secrets of one series. ``confirm_spec`` raises unless the adopted spec is current.

    Each write of an invitation also adds those ``labels`` that its Secret lacks.
    """

    def __init__(
        self,
        api: SecretsApi,
        namespace: str,
        confirm_spec: Callable[[], Awaitable[None]],
        timing: OperatorTiming,
        clock: Callable[[], float] = time.time,
        labels: Mapping[str, str] | None = None,
    ) -> None:
        self._api = api
        self._namespace = namespace
        self._confirm_spec = confirm_spec
        self._timing = timing
        self._clock = clock
        self._labels = labels
        self._monotonic = monotonic_for(clock)
        self._series: SeriesSpec | None = None
        self._targets: dict[str, _Target] = {}
        self._is_confirmed = False
        self._refusal = ""

    def withhold(self, refusal: str) -> None:
        """Fill no empty Secret for this reason, or all again without one. No requests."""
        if refusal != self._refusal:
            for target in self._targets.values():
                target.due = 0.0
        self._refusal = refusal

    def adopt(self, series: SeriesSpec) -> None:
        """Take the spec of a reconciliation. No requests.

        The operator may not watch Secrets, so this is also its chance to find an emptied one.
        """
        is_edited = series != self._series
        self._series = series
        names = series.invitation_secrets
        self._targets = {member: self._target_for(member, name) for member, name in names.items()}
        max_age = _stretched(self._timing.secret_age, len(names))
        for target in self._targets.values():
            if is_edited or self._monotonic() >= target.read_at + max_age:
                target.due = 0.0

    def _target_for(self, member: str, name: str) -> _Target:
        known = self._targets.get(member)
        if known is not None and known.name == name:
            return known
        return _Target(name, Cadence(self._timing.error_retry, self._timing.error_retry_max))

    async def write(self, deliveries: Mapping[str, Delivery]) -> float:
        """Update the Secrets that need it, and return the seconds until a retry is due.

        Makes no request while they are current. Errors of ``confirm_spec`` propagate.
        """
        started = self._monotonic()
        self._is_confirmed = False
        members = [member for member in self._targets if member in deliveries]
        for member in sorted(members, key=lambda member: self._targets[member].read_at):
            target = self._targets[member]
            if not target.is_due(deliveries[member], self._clock(), started):
                continue
            if self._monotonic() > started + _TURN_SECONDS:
                return 0.0
            await self._serve(target, deliveries[member])
        due = min((self._targets[member].due for member in members), default=math.inf)
        return max(0.0, due - self._monotonic())

    def warnings(self) -> tuple[ModelWarning, ...]:
        """Name the Secrets that could not be written, by cause. No requests."""
        lacks_pointer = self._series is not None and self._series.pointer is None
        by_problem: dict[str, list[str]] = {}
        for member, target in self._targets.items():
            problem = _NO_POINTER if lacks_pointer else target.problem
            if problem:
                by_problem.setdefault(problem, []).append(f"{target.name} (member {member})")
        if not by_problem:
            return ()
        message = "; ".join(
            f"cannot write the Secret {abbreviate(names, _NAMES_SHOWN)}, because {problem}"
            for problem, names in by_problem.items()
        )
        return (ModelWarning(WarningCode.INVITATION_SECRET_UNUSABLE, message),)

    async def _serve(self, target: _Target, delivery: Delivery) -> None:
        try:
            target.copy = await self._update(target.name, delivery)
        except Unusable as error:
            target.copy = None
            target.problem = str(error)
            failing = sum(1 for other in self._targets.values() if other.problem)
            target.due = self._monotonic() + _stretched(
                target.backoff.after(target.problem), failing
            )
        else:
            target.problem = ""
            target.due = math.inf
        target.read_at = self._monotonic()

    async def _update(self, name: str, delivery: Delivery) -> Copy:
        """Patch a Secret if necessary, and return what it holds. Raises Unusable."""
        invitation = delivery.invitation
        for _ in range(_ATTEMPTS):
            secret = await self._api.read(self._namespace, name)
            check_writable(secret, invitation)
            copy = copy_in(secret)
            if copy is not None and not copy.is_outdated(delivery, self._clock()):
                return copy
            if copy is None and self._refusal:
                raise Unusable(self._refusal)
            if not self._is_confirmed:
                await self._confirm_spec()
                self._is_confirmed = True
            patch = patch_for(secret, delivery, self._labels)
            if await self._api.patch(self._namespace, name, patch):
                fields = {"namespace": self._namespace, "series": invitation.series}
                log.info(
                    "wrote the invitation of %r to Secret %s", invitation.member, name, extra=fields
                )
                return Copy(invitation, delivery.listed, delivery.version)
        raise Unusable("it keeps changing: stop the other program that writes it")


def _stretched(interval: float, secrets: int) -> float:
    """Lengthen the interval between reads of each Secret, so that their total rate is bounded."""
    return interval * math.ceil(secrets / _READS_PER_INTERVAL)
