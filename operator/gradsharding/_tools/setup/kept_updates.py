"""Notice that a new file for a series that has begun would delete the updates that it has kept."""

from gradsharding._coordinator.series.housekeeping.retention import (
    MARKER_SUFFIX,
    UPDATES_MARKER_SUFFIX,
)
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding._site.transport.connection.access import Access
from gradsharding._tools.setup.marked_buffers import read_document
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

UPDATES_KEPT = ModelWarning(
    WarningCode.UPDATES_KEPT,
    "the series has begun, and still has updates that --keep-updates would delete, so its file "
    "keeps all updates. To delete them, add spec.retention.updates to the file",
)


def would_delete_updates(store: Access, series: SeriesSpec) -> bool:
    """Return whether ``retention.updates`` would delete an update that is stored. Raises StoreError."""
    assert series.pointer is not None
    count = series.retention and series.retention.updates
    announced = read_document(store, series.pointer.key).get("round") if count else None
    if not count or not isinstance(announced, int):
        return False
    succeeded = 0
    has_updates = False
    for number in range(announced, series.first_round - 1, -1):
        key = series.output_key(number)
        participants = read_document(store, key + MANIFEST_SUFFIX).get("participants")
        if not participants:
            continue
        succeeded += 1
        is_expired = succeeded > count
        markers = (key + UPDATES_MARKER_SUFFIX, key + MARKER_SUFFIX)
        if any(read_document(store, marker) for marker in markers):
            return False  # the series deletes its updates already, so any others are leftovers
        if is_expired or number + count <= series.last_round:
            has_updates = has_updates or any(store.head(row["key"]) for row in participants)
        if has_updates and is_expired:
            break
    return has_updates
