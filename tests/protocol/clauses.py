"""Protocol clauses that a walk can disable.

Disabling any one must produce a violation, which proves that the walks exercise it.
"""

from enum import Enum, auto


class Clause(Enum):
    """One member for each rule of the protocol: see `rounds/reconcile.py` and `rounds/rules`."""

    PLAN_IS_WRITTEN_ONCE = auto()
    OUTCOME_IS_WRITTEN_ONCE = auto()
    COMPLETE_IS_DECIDED_BEFORE = auto()
    KEY_HAS_TO_BE_FREE = auto()
    DECIDED_ROUND_COMPLETES = auto()
    OUTCOME_WITHOUT_PLAN_IS_NONE = auto()
    FAILURE_GOES_BEHIND_WHAT_IS_DECIDED = auto()
    PARTICIPANTS_ARE_PINNED = auto()
    BAD_UPDATES_ARE_DROPPED = auto()
    BASE_IS_LOOKED_AT = auto()
    LOST_UPLOADS_ARE_MADE_ANEW = auto()
    UPLOADS_ARE_SWEPT = auto()
    UPLOADS_OF_OTHERS_ARE_SPARED = auto()
    PLANS_ARE_CLEARED = auto()
    OUTPUT_IS_READ_AGAIN = auto()

    PARTS_OF_ALL_OUTPUTS_ARE_RECORDED = auto()
    PARTS_ARE_HELD_AGAINST_THE_STORE = auto()
    TWIN_MAY_HAVE_GONE_ON = auto()
    GONE_UPLOAD_MAY_BE_COMPLETE = auto()
    CONFLICT_REPLACES_UPLOAD = auto()
    FAILING_UPLOAD_IS_REPLACED = auto()
    REJECTED_UPLOAD_IS_REPLACED = auto()
    MODEL_IS_LAST = auto()
    MANIFEST_IS_LAST = auto()
    EARLIER_STATE_MAKES_ROOM = auto()
    FAILURE_REMOVES_STATE = auto()
    FOREIGN_STATE_STAYS = auto()

    ALL_IS_MEASURED = auto()
    MEASURED_IS_OF_THOSE_WHO_STAY = auto()
    DROPPED_ONES_ARE_CHOSEN_WITHOUT = auto()
    MEASURED_GOES_ON = auto()
