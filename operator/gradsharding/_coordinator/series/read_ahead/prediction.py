"""Predict what a step will read before it opens the next round, for which every site waits. No I/O.

A missing key costs only time: the step then discards its ``Snapshot``, and reads one key at a time.
"""

from collections.abc import Mapping

from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.series.actions import OwnedRound
from gradsharding._coordinator.series.progress import RoundEnd, SeriesProgress
from gradsharding._coordinator.series.read_ahead.snapshot import Reads
from gradsharding._coordinator.series.restart_record import restarts_key
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX, SERIES_SUFFIX
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import SeriesSpec


def reads_to_open(
    series: SeriesSpec, progress: SeriesProgress, rounds: Mapping[int, OwnedRound], stored: Pointer
) -> Reads | None:
    """Return the step's reads, or None if it will open no round. ``progress`` is the last step's."""
    number = progress.current
    before = progress.last_successful_round
    if number is None or series.suspend or stored.has_ended:
        return None
    # The earlier round must be known to have succeeded. If it could still commit, concurrent reads
    # might find its manifest, but not its model.
    known = rounds.get(number)
    if known is not None and (known.is_committed or known.end is RoundEnd.SUCCEEDED):
        before = number
        number += 1
    if before is None or not stored.round < number <= series.last_round:
        return None
    model = series.output_key(before)
    output = series.output_key(number)
    # Restarts are only ever added. If they are unchanged, the order of the reads does not matter.
    gets = [restarts_key(series), model + MANIFEST_SUFFIX]
    stats = [model]
    if series.best is not None:  # the round's updates have scored the model that they started from
        stats += [offered.key for offered in (stored.model, stored.best) if offered]
    listings = [output]  # also the keys of its manifest, record, patch and round store
    if number in rounds:  # an earlier step has started it, and this one announces it
        gets += [output + SERIES_SUFFIX, Keys(output, rounds[number].uid).deadline]
        return Reads(gets, stats, listings)
    spec = series.round(number, before)
    gets.append(model + SERIES_SUFFIX)
    stats += spec.state_keys(spec.output.state_prefix or "").values()
    if spec.output.config_from is not None:
        listings.append(spec.output.config_from)
    return Reads(gets, stats, listings)
