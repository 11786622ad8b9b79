"""Prepare an invitation for its way to a site, as a file or in a Secret. No requests."""

import hashlib
from dataclasses import dataclass, replace

from gradsharding._coordinator.members.documents import Entry
from gradsharding._coordinator.members.signing import Signer
from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._shared.documents.invitation import ANY_BUCKET, Invitation
from gradsharding._shared.documents.urls import ObjectLocation
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.endpoint import origin_of
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

_RENEWED_SHARE = 1 / 4
"""Passes are at most a third of the lifetime apart, so every renewal gains more than this."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """A fresh invitation for a member's Secret.

    Attributes:
        invitation: As ``invite`` would write it.
        listed: When its document was found to be the member's current one, in Unix seconds.
        version: Changes with the document, the endpoint, the keys and the lifetime. Not a secret.
        min_gain: The seconds by which it must outlast a copy of its version to be worth a write.
    """

    invitation: Invitation
    listed: float
    version: str
    min_gain: float


def sign_delivery(series: SeriesSpec, home: Bucket, entry: Entry, listed: float) -> Delivery:
    """Sign a URL for a document in ``home``, the bucket as sites reach it. Raises StoreError."""
    signer = Signer({home.name: home}, entry.lifetime, listed)
    url = signer.sign("GET", ObjectLocation(home.name, entry.key))
    invitation = Invitation(entry.member, series.name, url, signer.expires)
    credentials = home.signing_credentials()
    # A known expiration shows in the invitation, but a rotation does not.
    keys = () if credentials.expiration else (credentials.access_key, credentials.secret_key)
    identity = repr((home.origin, entry.key, entry.lifetime, keys))
    version = hashlib.sha256(identity.encode()).hexdigest()[:16]
    min_gain = signer.reliable * _RENEWED_SHARE
    return Delivery(with_origin(invitation, series), listed, version, min_gain)


def with_origin(invitation: Invitation, series: SeriesSpec) -> Invitation:
    """Add the origin at which the site accepts the series' other buckets."""
    assert series.pointer is not None
    origin = origin_of_all_buckets(invitation, series.pointer.bucket, series.pointer.key)
    return replace(invitation, origin=origin)


def origin_of_all_buckets(invitation: Invitation, bucket: str, pointer_key: str) -> str | None:
    """Return the origin for a new invitation whose host names its bucket, or else None."""
    scheme, _, address = origin_of(invitation.url).partition("://")
    label = f"{bucket.lower()}."
    if invitation.pointer_path != pointer_key or not address.startswith(label):
        return None
    return f"{scheme}://{ANY_BUCKET}{address.removeprefix(label)}"


def ignored_secret_warnings(series: SeriesSpec) -> tuple[ModelWarning, ...]:
    """Warn that a runner outside a cluster writes no Secrets."""
    if not series.invitation_secrets:
        return ()
    names = describe_members(list(series.invitation_secrets))
    message = (
        f"the secretName of {names} is ignored, because only the operator writes Secrets: run "
        "gradsharding invite for each"
    )
    return (ModelWarning(WarningCode.SECRET_NAME_IGNORED, message),)
