"""Warn if a trial's store is likely to fill the disk. The forecast never stops a trial."""

from gradsharding._shared.abbreviation import format_bytes
from gradsharding._tools.plans.storage import RoundBytes, series_storage
from gradsharding.api.series import SeriesSpec


def space_warning(series: SeriesSpec, sizes: RoundBytes, done: int, free: int) -> str | None:
    """Return a warning if the rounds after the first ``done`` need more than ``free`` bytes."""
    final = series_storage(series, sizes)
    if "series_bytes" not in final:
        return None
    growth = final["series_bytes"] - series_storage(series, sizes, done)["series_bytes"]
    per_round = final["round_bytes"]
    # Retention deletes an old round only after a new one is complete.
    needed = min(growth + per_round, (series.rounds - done) * per_round)
    if needed <= free:
        return None
    return (
        f"this trial needs about {format_bytes(needed)} more disk space, but only "
        f"{format_bytes(free)} is free. Set spec.retention in its series.yaml, or start again "
        "with --overwrite and --keep-updates 1 (deletes old updates), --keep-rounds 2 (old models "
        "too) or fewer --rounds"
    )
