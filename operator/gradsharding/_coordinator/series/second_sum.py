"""Keep a secure series from going back by way of ``firstRound`` and ``initialModel``.

Two sums from one model differ by the update of any site that is in only one of them.
``going_back/review`` applies the same rule to ``discardedRounds``.
"""

from dataclasses import replace

from gradsharding._coordinator.rounds.checks.expected_model import ExpectedModel
from gradsharding._coordinator.series.history import committed
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.records import SECURE_ID, read_record
from gradsharding._shared.store import Bucket
from gradsharding.api.pointer import Model, Pointer
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ResourceError
from gradsharding.formats.metadata.num_examples import PLAN_TAG


def check_one_sum(
    series: SeriesSpec,
    output: Bucket,
    progress: SeriesProgress,
    stored: Pointer | None,
    model: Model | None,
) -> None:
    """Raise ResourceError if the sites have a later model than ``model``. Raises StoreError."""
    if series.secure is None or stored is None or stored.model is None or model is None:
        return
    if stored.roster is None or stored.roster.id != series.secure.id:
        return  # it is left by a plain pilot, or by another series under this prefix
    summed = _offered_sum(series, output, progress, stored.model, model)
    if summed is None and progress.last_successful_round is None:
        summed = _sum_from(series, output, model)
    if summed is not None:
        raise ResourceError(
            f"the secure round {summed} has succeeded, and a second sum from the earlier model "
            f"{model.key} would reveal the update of any site that is in only one: continue from "
            "the newest model, and restore it and its manifest if they are gone"
        )


def _offered_sum(
    series: SeriesSpec, output: Bucket, progress: SeriesProgress, offered: Model, model: Model
) -> int | None:
    """Return the round of the offered model if it follows ``model``. It needs no manifest."""
    assert progress.current is not None
    given = series.round_of(offered.key)
    start = series.round_of(model.key)
    # The round ``given`` itself may compute its lost model again, from the same masked updates.
    if given is None or start is None or not start < given < progress.current:
        return None
    record = read_record(output, series.output_key(given))
    is_plain = record is not None and SECURE_ID not in record.immutable
    return None if is_plain or series.restarts.drops(given) else given


def _sum_from(series: SeriesSpec, output: Bucket, model: Model) -> int | None:
    """Return a secure round before ``firstRound`` that started from this model, under any key."""
    if series.first_round <= 1:
        return None
    header = ExpectedModel(output, model.key).header
    # Unlike the ETag, the plan's tag does not depend on the parts in which a copy was uploaded.
    tag = None if header is None else header.metadata.get(PLAN_TAG)
    etags: set[str | None] = {model.etag}
    earlier = replace(series, first_round=1, rounds=series.first_round - 1)
    for number, manifest in committed(earlier, output):
        is_summed = manifest.secure is not None and not series.restarts.drops(number)
        if is_summed and manifest.base is not None and manifest.base.etag in etags:
            return number
        if manifest.plan_id is not None and tag == "/".join(map(str, manifest.plan_id)):
            etags.add(manifest.output.etag)
    return None
