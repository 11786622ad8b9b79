"""Choose the sample of a round, and add members to it when the round needs more.

The sample is in the round's record, so every runner adopts the same one. It only grows, because its
sites may be training. A round whose sample has grown is deleted and started again with its updates.
"""

from collections.abc import Container, Sequence
from dataclasses import replace
from math import ceil

from gradsharding._coordinator.rounds.results import failed_digests
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.series.records import RoundRecord, read_record, write_record
from gradsharding._shared.store import Bucket
from gradsharding.api.members import MAX_SAMPLE
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec


def sample_for(
    series: SeriesSpec,
    output: Bucket,
    number: int,
    spec: RoundSpec,
    stored: RoundRecord | None,
    *,
    tries: int,
    expired: Container[str],
) -> list[str] | None:
    """Return the sample for an attempt at a round. Raises StoreError.

    ``stored`` is the series' record of the round, if any. A round that has opened without a sample
    never gets one, because every site may be training.
    """
    drawn = [] if stored is None else stored.sample
    if drawn is None or series.members is None:
        return None
    # A manual retry does not count as another try, so only the stored failure reveals it.
    follows_spec = stored is None or tries > 1 or bool(failed_digests(output, spec.output.key))
    if not follows_spec and not needs_more_members(series, drawn, spec.updates.min_count, expired):
        return drawn
    sampling = series.sampling
    if sampling is None:
        return None
    names = series.trainer_names
    if follows_spec:
        drawn = [*drawn, *sampling.draw(names, number)]
    draws = tries + 1 if stored is not None and stored.is_widened else tries
    return list(sampling.extend(drawn, names, number, sampling.count * draws, expired))


def needs_more_members(
    series: SeriesSpec, sample: Sequence[str], needed: int, expired: Container[str]
) -> bool:
    """Return whether too few of a sample can deliver, while other members could join it."""
    remaining = set(sample).intersection(series.trainer_names)
    if sum(name not in expired for name in remaining) >= needed:
        return False
    if len(remaining) < min(needed, len(series.trainer_names), MAX_SAMPLE):
        return True  # with expired members, the round at least waits instead of failing
    return can_grow(series, sample, expired)


def has_reserve(series: SeriesSpec, record: RoundRecord, expired: Container[str]) -> bool:
    """Return whether ``widen`` would add members to a round that misses its quorum."""
    if record.sample is None or (record.is_widened and not series.awaits_silent):
        return False
    return can_grow(series, record.sample, expired)


def count_widenings(
    series: SeriesSpec, record: RoundRecord, tries: int, expired: Container[str]
) -> int:
    """Estimate from its size how often ``widen`` has added to a sample. Only zero is exact."""
    if not record.is_widened or record.sample is None:
        return 0
    if series.sampling is None:
        return 1
    able = sum(name not in expired for name in record.sample)
    return max(1, ceil(able / series.sampling.count) - tries)


def can_grow(series: SeriesSpec, sample: Sequence[str], expired: Container[str]) -> bool:
    """Return whether a member with access could still join a sample."""
    names = set(series.trainer_names)
    has_room = len(names.intersection(sample)) < MAX_SAMPLE
    return has_room and any(name not in expired for name in names.difference(sample))


def widen(
    series: SeriesSpec,
    output: Bucket,
    number: int,
    keys: Keys,
    expired: Container[str],
    tried: Sequence[str],
) -> None:
    """Add the next names to the sample of a round that has missed its quorum with ``tried``.

    That happens only once, unless the series waits for silent members. Raises StoreError.
    """
    key = series.output_key(number)
    stored = read_record(output, key)
    if stored is None or stored.sample is None:
        return
    has_grown = not set(tried).issuperset(stored.sample)  # by a rival, or before a crash
    if stored.is_widened and (has_grown or not series.awaits_silent):
        return
    # Outside a cluster, the round would resume its deadline. Deleting that first ensures that the
    # added members get the whole time, even after a crash.
    output.delete([keys.deadline])
    sample = None
    if (sampling := series.sampling) is not None:
        names = series.trainer_names
        able = sum(name in names and name not in expired for name in stored.sample)
        sample = list(sampling.extend(stored.sample, names, number, able + sampling.count, expired))
    write_record(output, key, replace(stored, sample=sample, is_widened=True), stored)
