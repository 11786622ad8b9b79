"""Show the warnings about members' Secrets in the status of a series. No I/O."""

from collections.abc import Iterable, Mapping
from typing import Any

from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.kube.rounds.status import set_warnings

_CODES = (WarningCode.INVITATION_SECRET_UNUSABLE, WarningCode.MEMBERS_NOT_SHIELDED)


def with_invitation_warnings(
    status: Mapping[str, Any], warnings: Iterable[ModelWarning]
) -> dict[str, Any]:
    """Replace these warnings. Unlike others, they also change while a series is blocked or over."""
    new = dict(status)
    others = [warning for warning in new.pop("warnings", ()) if warning["code"] not in _CODES]
    if others:
        new["warnings"] = others
    set_warnings(new, warnings)
    return new
