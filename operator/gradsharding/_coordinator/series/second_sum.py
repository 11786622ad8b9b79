"""Keep a secure series from going back by way of ``firstRound`` and ``initialModel``.

Two sums from one model differ by the update of any site that is in only one of them.
``going_back/review`` applies the same rule to ``discardedRounds``.
"""

import sys
from collections.abc import Iterator
from dataclasses import replace
from itertools import filterfalse
from typing import NamedTuple

from gradsharding._coordinator.rounds.checks.expected_model import ExpectedModel
from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._coordinator.series.history import before_renaming, stored_rounds
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.records import SECURE_ID, read_record
from gradsharding._shared.store import Bucket
from gradsharding.api.pointer import Model, Pointer
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ResourceError


class _Sum(NamedTuple):
    """The model of a successful round under the series' ID."""

    round: int
    key: str
    etag: str | None
    plan: str | None


def check_one_sum(
    series: SeriesSpec,
    output: Bucket,
    progress: SeriesProgress,
    stored: Pointer | None,
    model: Model | None,
) -> None:
    """Raise ResourceError if the sites have a later model than ``model``. Raises StoreError."""
    if series.secure is None or model is None:
        return
    is_first = progress.last_successful_round is None
    if is_first and not _has_started_from(series, output, stored, model):
        earlier = before_renaming(series, output, stored)
        # The pointer may be stale, and the manifests may be deleted, so either can be the newest.
        sums = [*_newest_committed(series, output), *_offered(earlier, output, progress, stored)]
        if earlier != series:
            sums += _newest_committed(earlier, output)
    else:
        start = series.round_of(model.key)
        sums = [] if start is None else [*_offered(series, output, progress, stored, start)]
    newest = max(sums, key=lambda found: found.round, default=None)
    if newest is None or newest.etag == model.etag:
        return
    # Unlike the ETag, the plan's tag does not depend on the parts in which a copy was uploaded.
    if newest.plan is None or newest.plan != ExpectedModel(output, model.key).plan:
        raise ResourceError(
            f"the secure round {newest.round} has succeeded, but {model.key} is not its model. A "
            "second sum from an earlier model would reveal the update of any site that is in only "
            f"one: continue from {newest.key}, and restore it and its manifest if they are gone. "
            "An edited model needs a new spec.secureAggregation.id, and so a new fingerprint"
        )


def _has_started_from(
    series: SeriesSpec, output: Bucket, stored: Pointer | None, model: Model
) -> bool:
    if stored is not None and not series.first_round <= stored.round <= series.last_round:
        return False  # other rounds may have run since
    record = read_record(output, series.output_key(series.first_round))
    # A later round's record also names the initial model, from which it only descends.
    return record is not None and record.before is None and record.initial_etag == model.etag


def _offered(
    series: SeriesSpec,
    output: Bucket,
    progress: SeriesProgress,
    stored: Pointer | None,
    after: int = -1,
) -> Iterator[_Sum]:
    """Yield the pointer's model, if a round later than ``after`` wrote it. It needs no manifest."""
    assert series.secure is not None
    assert progress.current is not None
    if stored is None or stored.model is None or stored.roster is None:
        return
    key = stored.model.key
    number = series.round_of(key)
    # The round itself may compute its lost model again, from the same masked updates.
    if number is None or not after < number < progress.current or series.restarts.drops(number):
        return
    record = read_record(output, key)
    if record is None:
        is_summed = stored.roster.id == series.secure.id and stored.model.sha256 is not None
    else:  # it may be left by a plain pilot, or by another series under this prefix
        is_summed = record.immutable.get(SECURE_ID) == series.secure.id
    if is_summed:
        yield _Sum(number, key, stored.model.etag, ExpectedModel(output, key).plan)


def _newest_committed(series: SeriesSpec, output: Bucket) -> Iterator[_Sum]:
    """Yield the newest manifest's model under the series' ID, also outside the series' range."""
    assert series.secure is not None
    numbers = stored_rounds(replace(series, first_round=0, rounds=sys.maxsize), output).committed
    for number in filterfalse(series.restarts.drops, reversed(numbers)):
        key = series.output_key(number)
        manifest = committed_manifest(output, key)
        if manifest and manifest.secure and manifest.secure.roster.get("id") == series.secure.id:
            plan = manifest.plan_id and "/".join(map(str, manifest.plan_id))
            yield _Sum(number, key, manifest.output.etag, plan)
            return
