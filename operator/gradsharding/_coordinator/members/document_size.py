"""Reject a series whose access documents would grow too large for its sites to read.

A document has a URL for every part of every round that is open to late updates. It reaches its
full size only after ``maxStaleness`` rounds, when the sites could no longer renew their invitations.
"""

from datetime import timedelta

from gradsharding._coordinator.members.grants import update_of
from gradsharding._coordinator.members.upload_layout import upload_layout
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.s3.multipart import upload_query
from gradsharding._shared.store.wire.requests import MAX_BODY
from gradsharding._shared.text import format_mib
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ResourceError

_UPLOAD_ID = "x" * 128
"""Stands for an ID, whose length the store chooses. Those of MinIO have 124 characters."""
_OTHER_URLS = 200
"""Allows for models, manifests, patches, config files and evaluations."""
_URLS_PER_UPLOAD = 3
"""Besides those of the parts: to complete it, to list its parts, and for a single PUT."""
_JSON_BYTES = len('"", ')


def check_document_size(series: SeriesSpec, updates: Bucket, model_bytes: int) -> None:
    """Estimate the largest document from a URL that the current credentials sign.

    Raises ResourceError if it exceeds the limit, and StoreError.
    """
    limit = series.max_request_bytes
    layout = upload_layout(model_bytes, limit)
    if layout is None:
        return
    parts = layout.parts
    if limit is not None and layout.part_bytes * parts < model_bytes:
        raise ResourceError(
            f"spec.maxRequestMiB is {series.max_request_mib}, but an upload has at most {parts:,} "
            f"parts, which cannot hold the model's {model_bytes:,} bytes: raise it"
        )
    if series.late_updates is None:
        return
    url_bytes = _url_bytes(series, updates, parts)
    round_bytes = (parts + _URLS_PER_UPLOAD) * url_bytes
    open_rounds = len(series.rounds_in_reach(series.last_round)) + 1
    size = open_rounds * round_bytes + _OTHER_URLS * url_bytes
    if size <= MAX_BODY:
        return
    max_staleness = (MAX_BODY - _OTHER_URLS * url_bytes) // round_bytes - 1
    remedy = "without spec.lateUpdates"
    if max_staleness > 0:
        remedy = f"with a maxStaleness of at most {max_staleness}"
    if limit is not None:
        remedy += ", or remove spec.maxRequestMiB"
    if updates.signing_credentials().session_token:
        remedy += ", or use credentials without a session token, which every URL contains"
    raise ResourceError(
        f"spec.lateUpdates.maxStaleness is {series.late_updates.max_staleness}, so a member's "
        f"access document would grow to about {format_mib(size)} ({parts:,} upload URLs for "
        f"each of {open_rounds} rounds), but sites read at most {MAX_BODY >> 20} MiB: create the "
        f"series {remedy}"
    )


def _url_bytes(series: SeriesSpec, updates: Bucket, part: int) -> int:
    member = max((member.name for member in series.members or ()), key=len, default="")
    key = update_of(series, series.last_round, member).key
    if endpoint := series.round(series.first_round, None).store.public_endpoint:
        updates = updates.reached_at(endpoint)
    url = updates.presign("PUT", key, timedelta(seconds=1), upload_query(_UPLOAD_ID, part))
    return len(url) + _JSON_BYTES
