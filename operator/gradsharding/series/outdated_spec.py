"""Warn if a spec takes back what its series' rounds had, as an older copy of the file does."""

import json
from collections.abc import Mapping
from itertools import count, filterfalse
from typing import Any

from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning
from gradsharding.reason import WarningCode
from gradsharding.series.progress import SeriesProgress
from gradsharding.series.skipped_rounds import own_record
from gradsharding.store import Bucket

_PROTECTIONS = ("noise", "clipping", "maxWeightShare")


def lost_protections(
    series: SeriesSpec, output: Bucket, progress: SeriesProgress
) -> tuple[ModelWarning, ...]:
    """Compare the spec with the open round and the last model. Raises StoreError.

    Call it before the open round starts again, because that replaces the round's record.
    """
    wanted = series.template.get("aggregation") or {}
    for number in (progress.current, progress.last_successful_round):
        record = None if number is None else own_record(series, output, number)
        if record is None:
            continue
        had = record.settings.get("aggregation") or {}
        lost = {name: had[name] for name in _PROTECTIONS if _is_lost(name, had, wanted)}
        if lost:
            message = (
                f"round {number} started with {json.dumps(lost)}, which spec.template.aggregation "
                "no longer has, so further models are less protected. Unless you meant that, "
                "restore it, then restart run or delete the open AggregationRound"
            )
            return (ModelWarning(WarningCode.PROTECTION_REMOVED, message),)
    return ()


def _is_lost(name: str, had: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    if not had.get(name):
        return False
    if name == "maxWeightShare" and wanted.get("weighting") == "Uniform":
        return False  # equal weights need no cap, and noise requires them
    if name == "noise" and wanted.get(name):
        return bool(wanted[name]["multiplier"] < had[name]["multiplier"])
    return not wanted.get(name)


def cut_off_rounds(series: SeriesSpec, output: Bucket) -> tuple[ModelWarning, ...]:
    """Warn if a round beyond ``spec.rounds`` has started. Raises StoreError."""
    following = next(filterfalse(series.restarts.drops, count(series.last_round + 1)))
    if own_record(series, output, following) is None:
        return ()
    message = (
        f"spec.rounds ends the series with round {series.last_round}, although round {following} "
        "has started. The later rounds do not count, so sites finish with the model from before "
        "them. Unless you meant that, raise spec.rounds, and restart the sites that have left"
    )
    return (ModelWarning(WarningCode.ROUNDS_CUT_OFF, message),)
