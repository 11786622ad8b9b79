"""Reason codes for conditions, Events, command results and stored documents."""

from gradsharding.reason.catalogue import Reason
from gradsharding.reason.row import Group, Row
from gradsharding.reason.stored import NO_REASON, AnyReason, StoredReason, read_reason
from gradsharding.reason.warning_code import WarningCode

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
