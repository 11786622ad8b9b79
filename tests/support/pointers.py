"""Publish any state of a series, without running the rounds that lead to it."""

from gradsharding._coordinator.series.pointer.contents import ContentsReader
from gradsharding._coordinator.series.pointer.desired import Announcement, desired_pointer
from gradsharding._coordinator.series.pointer.writer import PointerWriter


def write_pointer(
    bucket, series, state, number, before=None, deadline=None, collecting=None, best_round=None
):
    """Announce a round that starts from the model of the round ``before``. Returns the pointer."""
    writer = PointerWriter(series, bucket)
    stored = writer.read()
    announcement = Announcement(state, number, deadline, collecting=collecting)
    contents = ContentsReader(series, bucket).read(announcement, stored, before, best_round)
    assert writer.write(desired_pointer(series, announcement, contents, stored))
    return writer.stored
