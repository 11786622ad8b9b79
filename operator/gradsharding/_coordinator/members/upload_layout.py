"""Predict the multipart upload that the runner issues to an invited member. No I/O."""

from dataclasses import dataclass

from gradsharding._coordinator.members.grants import Grant, multipart_bytes
from gradsharding._coordinator.members.update_urls import part_layout


@dataclass(frozen=True, slots=True)
class UploadLayout:
    """The part URLs that a member gets for one update.

    Attributes:
        part_bytes: The size that each part is issued for.
        parts: The number of URLs.
        needs_parts: Whether an update may exceed a single PUT.
        prefers_one_put: Whether a site sends parts only after a single PUT has failed.
    """

    part_bytes: int
    parts: int
    needs_parts: bool
    prefers_one_put: bool


def upload_layout(model_bytes: int, max_request_bytes: int | None) -> UploadLayout | None:
    """Return the layout for a model of this size, or None if a member gets only a single PUT."""
    up_to = multipart_bytes(model_bytes, max_request_bytes)
    if up_to is None:
        return None
    grant = Grant(up_to=up_to, max_request_bytes=max_request_bytes)
    part_bytes, parts = part_layout(up_to, max_request_bytes)
    return UploadLayout(part_bytes, parts, grant.needs_parts, grant.prefers_one_put)
