"""Find and refresh the credentials of a store. Importing this module loads only the standard library."""

from __future__ import annotations

import logging
import os
import threading
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Protocol

from gradsharding._shared.store.credentials.aws_config import (
    Profile,
    resolve_endpoint,
    resolve_region,
)
from gradsharding.errors import StoreRefused, StoreUnreachable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from urllib3 import Timeout

__all__ = [
    "Credentials",
    "Provider",
    "ambient",
    "credentials_for",
    "resolve_endpoint",
    "resolve_region",
    "static",
]

FRESH = timedelta(minutes=1)
"""Interval between reads of the credentials file, and between unscheduled refreshes."""

_log = logging.getLogger(__name__)


def _now() -> datetime:
    return datetime.now(UTC)


@dataclass(frozen=True, slots=True)
class Credentials:
    """An access key with its secrets. ``expiration`` is timezone-aware, or None if unknown."""

    access_key: str
    secret_key: str = field(repr=False)
    session_token: str | None = field(default=None, repr=False)
    expiration: datetime | None = None

    def is_expired(self) -> bool:
        """Return whether the expiration has passed. minio's chained provider calls this."""
        return self.expiration is not None and self.expiration <= _now()


class Provider(Protocol):
    """A source of credentials."""

    def retrieve(self) -> Credentials:
        """Return the current credentials. Thread-safe, and cheap unless a refresh is due.

        Raises:
            StoreRefused: There are no valid credentials.
            StoreUnreachable: The credentials expired and their issuer is unreachable.
        """


@dataclass(frozen=True, slots=True)
class _StaticProvider:
    credentials: Credentials

    def retrieve(self) -> Credentials:
        return self.credentials


class RefreshingProvider:
    """Cache credentials and refresh them halfway to their expiration.

    A failed refresh keeps the cached credentials for as long as they are valid.

    Args:
        fetch: Returns new credentials, or raises StoreRefused or StoreUnreachable.
        interval: Pause after a failed refresh, and between refreshes for long-lived URLs.
        poll: Also refresh credentials that have no expiration, once per ``interval``.
        clock: Returns the current time, timezone-aware.
    """

    def __init__(
        self,
        fetch: Callable[[], Credentials],
        interval: timedelta = FRESH,
        *,
        poll: bool = False,
        clock: Callable[[], datetime] = _now,
    ) -> None:
        self._fetch = fetch
        self._interval = interval
        self._poll = poll
        self._clock = clock
        self._monotonic = time.monotonic if clock is _now else lambda: clock().timestamp()
        self._lock = threading.Lock()
        self._cached = fetch()
        self._note_attempt()
        self._failed = False

    def retrieve(self, lifetime: timedelta = timedelta(0)) -> Credentials:
        """Return the credentials, refreshing them early if they expire within ``lifetime``."""
        if not self._is_due(lifetime):
            return self._cached
        # Other threads wait for a refresh only if the cached credentials are not sufficient.
        if not self._lock.acquire(blocking=self._expires_within(lifetime)):
            return self._cached
        try:
            if self._is_due(lifetime):
                self._refresh()
            return self._cached
        finally:
            self._lock.release()

    def _expires_within(self, lifetime: timedelta) -> bool:
        expiration = self._cached.expiration
        return expiration is not None and expiration <= self._clock() + lifetime

    def _is_due(self, lifetime: timedelta) -> bool:
        now = self._clock()
        expiration = self._cached.expiration
        has_paused = self._monotonic() >= self._pause_ends
        if expiration is None:
            return self._poll and has_paused
        if now - self._attempted >= expiration - now or expiration <= now:
            return True
        return has_paused and (self._failed or self._expires_within(lifetime))

    def _refresh(self) -> None:
        try:
            self._cached = self._fetch()
            self._failed = False
        except (StoreRefused, StoreUnreachable) as error:
            if self._expires_within(timedelta(0)):
                raise
            if not self._failed:
                _log.warning("Credential refresh failed; keeping the current ones. %s", error)
            self._failed = True
        self._note_attempt()

    def _note_attempt(self) -> None:
        self._attempted = self._clock()
        self._pause_ends = self._monotonic() + self._interval.total_seconds()


def credentials_for(provider: Provider, lifetime: timedelta) -> Credentials:
    """Return credentials for signing a URL, which stops working when they expire.

    Args:
        provider: The source of the credentials.
        lifetime: How long the URL must work. Credentials that expire sooner are refreshed first;
            the new ones may still expire sooner.

    Raises:
        StoreRefused: There are no valid credentials.
        StoreUnreachable: The credentials expired and their issuer is unreachable.
    """
    if isinstance(provider, RefreshingProvider):
        return provider.retrieve(lifetime)
    return provider.retrieve()


def static(access_key: str, secret_key: str, session_token: str | None = None) -> Provider:
    """Return a provider of fixed credentials.

    Raises:
        StoreRefused: The access key or the secret key is empty.
    """
    if not access_key or not secret_key:
        raise StoreRefused(
            "The store's access key or secret key is empty: provide both.", "NoCredentials"
        )
    return _StaticProvider(Credentials(access_key, secret_key, session_token or None))


def ambient(
    profile: str | None = None,
    *,
    iam: bool = False,
    silent: Timeout | None = None,
    fresh: timedelta = FRESH,
) -> Provider:
    """Find credentials in the environment, the AWS profile or the role of this process.

    The first source that is configured is used for the provider's whole life: environment
    variables, keys in the credentials file, the profile's role, SSO session or
    ``credential_process``, keys in the config file, web identity, container role, instance role.

    Args:
        profile: Use only this AWS profile.
        iam: Allow requests to the EC2 instance metadata service. Setting
            ``GRADSHARDING_INSTANCE_METADATA=true`` does the same.
        silent: Connect and read timeouts for services that issue credentials. Default: 2 and 10 s.
        fresh: Interval between reads of the credentials file.

    Raises:
        StoreRefused: No credentials were found, or their source failed.
    """
    selected = Profile.select(profile)
    if not selected.explicit and (found := _from_environment()):
        return _StaticProvider(found)
    # Imported here, so that importing the client stays fast.
    from gradsharding._shared.store.credentials import aws_roles

    fetch = None if _has_own_keys(selected) else aws_roles.find(selected, iam=iam, timeout=silent)
    if fetch is None:
        return RefreshingProvider(lambda: _from_files(selected), fresh, poll=True)
    try:
        return RefreshingProvider(lambda: Credentials(*fetch()), fresh)
    except StoreUnreachable as error:
        raise StoreRefused(str(error), "NoCredentials") from None


def _from_environment() -> Credentials | None:
    env = os.environ
    access_key = env.get("AWS_ACCESS_KEY_ID") or env.get("AWS_ACCESS_KEY")
    secret_key = env.get("AWS_SECRET_ACCESS_KEY") or env.get("AWS_SECRET_KEY")
    if not access_key or not secret_key:
        return None
    token = env.get("AWS_SESSION_TOKEN") or None
    # `aws configure export-credentials` sets this. It is only a hint, so it cannot be fatal.
    try:
        expiration = datetime.fromisoformat(env.get("AWS_CREDENTIAL_EXPIRATION", ""))
    except ValueError:
        return Credentials(access_key, secret_key, token)
    expiration = expiration.replace(tzinfo=expiration.tzinfo or UTC)
    return Credentials(access_key, secret_key, token, expiration if token else None)


def _from_section(section: Mapping[str, str]) -> Credentials | None:
    access_key = section.get("aws_access_key_id")
    secret_key = section.get("aws_secret_access_key")
    if not access_key or not secret_key:
        return None
    return Credentials(access_key, secret_key, section.get("aws_session_token") or None)


def _has_own_keys(profile: Profile) -> bool:
    """Return whether the profile stores keys that are meant for requests, not for assuming its role."""
    settings = profile.settings()
    if _from_section(profile.stored()):
        return not ("role_arn" in settings and settings.get("source_profile") == profile.name)
    return _from_section(settings) is not None and profile.role_setting() is None


def _from_files(profile: Profile) -> Credentials:
    if found := _from_section(profile.stored()) or _from_section(profile.config()):
        return found
    where = (
        f"in profile {profile.name!r} of the AWS credentials file"
        if profile.explicit
        else "for the store"
    )
    raise StoreRefused(
        f"No credentials were found {where}: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (and "
        "AWS_SESSION_TOKEN for temporary credentials), or select a profile with AWS_PROFILE.",
        "NoCredentials",
    )
