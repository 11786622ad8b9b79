"""Reason codes for conditions, Events, command results and stored documents."""

from gradsharding.errors.reason.catalogue import Reason
from gradsharding.errors.reason.row import Group, Row
from gradsharding.errors.reason.stored import NO_REASON, AnyReason, StoredReason, read_reason
from gradsharding.errors.reason.warning_code import WarningCode

__all__ = [
    "NO_REASON",
    "AnyReason",
    "Group",
    "Reason",
    "Row",
    "StoredReason",
    "WarningCode",
    "read_reason",
]
