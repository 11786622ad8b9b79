"""Sign a member's grant with the runner's buckets, and determine how long the URLs last."""

from collections.abc import Mapping
from datetime import timedelta

from gradsharding._coordinator.members.grants import Grant
from gradsharding._coordinator.members.update_urls import update_urls
from gradsharding._shared.documents.urls import ConfigUrl, ObjectLocation, Read, UrlSet
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.credentials import Credentials
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

_SHORTEST_SESSION = 900
"""The seconds that credentials of unknown expiration are assumed to last: the minimum of STS."""

_DAY = 24 * 3600


def credentials_warnings(credentials: Credentials, now: float) -> tuple[ModelWarning, ...]:
    """Warn if URLs signed with these credentials may stop working within a day.

    The message has no time in it, so that each refresh of the credentials does not repeat it.
    """
    end = credentials.expiration
    if end is None and credentials.session_token:
        problem = "are temporary, and their expiration is unknown"
    elif end is not None and end.timestamp() - now < _DAY:
        problem = "expire in less than a day"
    else:
        return ()
    message = (
        f"the credentials that sign the members' URLs {problem}. The URLs end with them, so a site "
        "or runner that is offline for less than a day can cost a member its invitation. Use "
        "long-lived access keys for the runner and for gradsharding invite"
    )
    return (ModelWarning(WarningCode.SHORT_LIVED_CREDENTIALS, message),)


class Signer:
    """Signs for one lifetime, without requests to the store. Every method may raise StoreError.

    Attributes:
        expires: When the URLs stop working at the latest, in Unix seconds.
        is_certain: False if temporary credentials may end them earlier.
        reliable: The seconds for which they can be relied on.
    """

    def __init__(self, buckets: Mapping[str, Bucket], lifetime: int, now: float) -> None:
        self._buckets = buckets
        self._lifetime = timedelta(seconds=lifetime)
        credentials = next(iter(buckets.values())).signing_credentials(self._lifetime)
        end = credentials.expiration
        self.is_certain = end is not None or not credentials.session_token
        self.expires = int(now + lifetime if end is None else min(now + lifetime, end.timestamp()))
        left = max(self.expires - now, 1)
        self.reliable = left if self.is_certain else min(left, _SHORTEST_SESSION)

    def sign(self, method: str, location: ObjectLocation, query: Mapping[str, str] = {}) -> str:
        """Presign one request."""
        return self._buckets[location.bucket].presign(method, location.key, self._lifetime, query)

    def url_set(
        self, member: str, pointer: ObjectLocation, grant: Grant, uploads: Mapping[int, str]
    ) -> UrlSet:
        """Sign a grant. ``uploads`` has the ID of each round's multipart upload, if any."""
        urls = {
            location: self.sign(
                "GET", ObjectLocation(location.bucket, grant.views.get(location.key, location.key))
            )
            for location in (pointer, *grant.reads, *grant.phases)
        }
        writes = [
            update_urls(
                self.sign,
                number,
                location,
                grant.up_to,
                uploads.get(number),
                grant.max_request_bytes,
                prefers_one_put=grant.prefers_one_put,
            )
            for number, location in grant.writes
        ]
        small = (*grant.evaluations, *grant.messages)
        writes += [update_urls(self.sign, None, location, None, None) for location in small]
        status = [update_urls(self.sign, None, location, None, None) for location in grant.status]
        return UrlSet(
            client=member,
            expires=self.expires,
            pointer=pointer,
            model=None,
            reads=tuple(Read(location.bucket, location.key, url) for location, url in urls.items()),
            updates=tuple(writes),
            config=tuple(ConfigUrl(name, urls[location]) for name, location in grant.config),
            status=tuple(status),
        )
