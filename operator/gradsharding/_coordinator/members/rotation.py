"""Notice a change of the keys that sign, and find the documents that have died with the old ones.

The keys are compared only in memory. A runner that starts treats its keys as new, so it also finds
a rotation that happened while none ran.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from urllib.parse import parse_qsl, urlsplit

from gradsharding._coordinator.members.documents import Entry, concurrently
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.credentials import Credentials


class SigningKeys:
    """The keys of ``home``, the bucket of the documents. Every method may raise StoreError.

    ``check`` raises if URLs with the current keys would expose the members.
    """

    def __init__(self, home: Bucket, clock: Callable[[], float], check: Callable[[], None]) -> None:
        self._check_shielding = check
        self._shielding_key: str | None = None
        self._home = home
        self._clock = clock
        self._adopted: Credentials | None = None
        self.since = 0.0
        """A document that was signed before this Unix time may have other keys."""

    def adopt(self) -> Credentials:
        """Return the current credentials, and move ``since`` if their keys are new."""
        credentials = self._home.signing_credentials()
        if self._adopted is None or _keys(credentials) != _keys(self._adopted):
            self.since = self._clock()
        self._adopted = credentials
        return credentials

    def have_changed(self) -> bool:
        """Return whether long-lived credentials were rotated since ``adopt``."""
        if self._adopted is None or self._adopted.expiration:
            return False
        return _keys(self._home.signing_credentials()) != _keys(self._adopted)

    def check_takeover(self, listed: Mapping[str, Sequence[Entry]]) -> None:
        """Run ``check`` before these keys replace others, because a policy binds only its user."""
        assert self._adopted is not None
        own = self._adopted.access_key
        protected = (entries[-1] for entries in listed.values() if entries[-1].is_insecure is False)
        if own != self._shielding_key and any(_has_other_key(entry, own) for entry in protected):
            self._check_shielding()
            self._shielding_key = own

    def with_lapses(self, listed: Mapping[str, Sequence[Entry]]) -> dict[str, list[Entry]]:
        """Make each member's current document expired and due if the store rejects its URL."""
        current = [entries[-1] for entries in listed.values()]
        older = [entry for entry in current if entry.record.signed <= self.since]
        checked = {member: list(entries) for member, entries in listed.items()}
        for entry in concurrently(self._check, older):
            checked[entry.member][-1] = entry
        return checked

    def _check(self, entry: Entry) -> Entry:
        if not self._home.rejects_url(entry.key, entry.url):
            return entry
        record = replace(entry.record, due=0)
        return replace(entry, record=record, expires=int(record.signed))


def _has_other_key(entry: Entry, access_key: str) -> bool:
    credential = dict(parse_qsl(urlsplit(entry.url).query)).get("X-Amz-Credential")
    return credential is not None and not credential.startswith(f"{access_key}/")


def _keys(credentials: Credentials) -> tuple[str, ...]:
    """Ignore keys with a known expiration, which schedules the renewal by itself."""
    return () if credentials.expiration else (credentials.access_key, credentials.secret_key)
