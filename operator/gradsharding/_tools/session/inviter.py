"""Invite the many sites of a trial."""

import threading

from gradsharding._coordinator.members.delivery import with_origin
from gradsharding._coordinator.members.documents import MAX_LIFETIME
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.documents.invitation import Invitation
from gradsharding._shared.store import Bucket
from gradsharding.api.series import SeriesSpec


class Inviter:
    """Invites members of a series that is all in one bucket. Thread-safe.

    ``sdk.invite`` also probes the store and reads the series again, which takes dozens of requests.
    """

    def __init__(self, series: SeriesSpec, bucket: Bucket) -> None:
        self._series = series
        self._access = MemberServices(series, bucket, bucket, bucket)
        self._lock = threading.Lock()

    def invite(self, member: str) -> Invitation:
        """Issue an invitation with the longest lifetime. Raises StoreError and ResourceError."""
        with self._lock:
            issued = self._access.invite(member, MAX_LIFETIME, replaces=False)
        return with_origin(issued.invitation, self._series)
