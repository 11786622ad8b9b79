"""Keep ``init`` from defining another series under a prefix that already holds one."""

from gradsharding._coordinator.series.records import parse_record
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX, SERIES_SUFFIX
from gradsharding._site.transport.connection.access import Access
from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.setup.marked_buffers import read_document
from gradsharding.api.series import SeriesSpec


def holds_same_series(store: Access, series: SeriesSpec) -> bool:
    """Return whether the series has begun. Raises UsageError if it had other settings.

    The new file would resume that series, and take over its models and updates.
    """
    assert series.pointer is not None
    pointer = read_document(store, series.pointer.key)
    number = pointer.get("round")
    if not isinstance(number, int):
        number = series.first_round
    record = parse_record(read_document(store, series.output_key(number) + SERIES_SUFFIX))
    if not pointer and record is None:
        return False
    is_same = {"rounds": pointer.get("rounds", series.last_round) == series.last_round}
    if record is not None:
        digest = series.round(number, record.before).digest()
        is_same["aggregation or name"] = record.digest == digest and not record.conflict(series)
        is_same["trainerSettings"] = record.trainer_settings == series.trainer_settings
        last_ended = number if record.before is None else record.before
        manifest = read_document(store, series.output_key(last_ended) + MANIFEST_SUFFIX)
        if manifest and series.sampling is None:
            is_same["members"] = set(manifest.get("members") or ()) == set(series.trainer_names)
    if different := [name for name in is_same if not is_same[name]]:
        raise UsageError(
            f"{series.pointer.bucket}/{series.pointer.key} belongs to a series that has begun with "
            f"other settings ({', '.join(different)}). For a new series, choose another prefix. To "
            "continue that one, run its own file, or repeat the options that created it."
        )
    return True
