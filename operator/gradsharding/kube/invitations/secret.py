"""Interpret a member's Secret, and build the patch that fills it. No I/O."""

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from gradsharding._coordinator.members.delivery import Delivery
from gradsharding._shared.documents.invitation import Invitation
from gradsharding.errors import ResourceError

TYPE = "gradsharding.dev/invitation"
KEY = "invitation.json"

OWNER = "gradsharding.dev/invitation-for"
"""``SERIES/MEMBER``. It has no UID, because a series that is created again resumes the old one."""
_VERSION = "gradsharding.dev/invitation-version"
_LISTED = "gradsharding.dev/invitation-time"

_RECREATE = "delete it, and create it again empty"


class Unusable(Exception):
    """The cause and the remedy, without the Secret's name or any of its content."""


@dataclass(frozen=True, slots=True)
class Copy:
    """The ``Delivery`` that a Secret holds."""

    invitation: Invitation
    listed: float
    version: str

    def is_outdated(self, delivery: Delivery, now: float) -> bool:
        """Return whether ``delivery`` should replace this copy."""
        if delivery.listed < self.listed <= now:
            return False  # another operator has looked since, so ours may be revoked
        fresh = delivery.invitation
        if (self.version, self.invitation.token) != (delivery.version, fresh.token):
            return True
        return fresh.expires - self.invitation.expires >= delivery.min_gain


def check_writable(secret: Mapping[str, Any], invitation: Invitation) -> None:
    """Raise Unusable unless the operator may keep this invitation in the Secret."""
    if secret.get("type") != TYPE:
        raise Unusable(f"its type is not {TYPE}: name another Secret, created with that type")
    owner = _annotations(secret).get(OWNER)
    held = _invitation_in(secret)
    # An invitation that a person has put there has no annotation.
    holds_another = held is not None and _owner_of(held) != _owner_of(invitation)
    if holds_another or owner not in (None, _owner_of(invitation)):
        raise Unusable(
            f"it belongs to another series or member: name another Secret, or {_RECREATE}"
        )
    if secret.get("immutable"):
        raise Unusable(f"it is immutable: {_RECREATE}, without that field")


def copy_in(secret: Mapping[str, Any]) -> Copy | None:
    """Return what an operator has written to a Secret, or None if that is missing or damaged."""
    invitation = _invitation_in(secret)
    if invitation is None:
        return None
    annotations = _annotations(secret)
    try:
        return Copy(invitation, float(annotations[_LISTED]), annotations[_VERSION])
    except KeyError, ValueError:
        return None


def patch_for(
    secret: Mapping[str, Any], delivery: Delivery, labels: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Build a merge patch that applies only to the Secret as it was read and checked."""
    content = json.dumps(delivery.invitation.to_document()) + "\n"
    patch: dict[str, Any] = {
        "metadata": {
            "resourceVersion": secret["metadata"]["resourceVersion"],
            "annotations": {
                OWNER: _owner_of(delivery.invitation),
                _VERSION: delivery.version,
                _LISTED: str(delivery.listed),
            },
        },
        "data": {KEY: base64.b64encode(content.encode()).decode()},
    }
    # The Secret's creator keeps its own values, or a GitOps tool would keep restoring them.
    present = secret["metadata"].get("labels") or {}
    missing = {name: value for name, value in (labels or {}).items() if name not in present}
    if missing:
        patch["metadata"]["labels"] = missing
    return patch


def _owner_of(invitation: Invitation) -> str:
    return f"{invitation.series}/{invitation.member}"


def _annotations(secret: Mapping[str, Any]) -> Mapping[str, str]:
    return secret["metadata"].get("annotations") or {}


def _invitation_in(secret: Mapping[str, Any]) -> Invitation | None:
    data = secret.get("data") or {}
    try:
        return Invitation.from_json(base64.b64decode(data.get(KEY) or ""), KEY)
    except ResourceError:
        return None
