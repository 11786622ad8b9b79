"""A secure series without a model digest, which only an earlier release could have begun."""

import json
from pathlib import Path

from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.records import read_record
from gradsharding._coordinator.series.starts import start_round
from gradsharding.api.series import parse_series


def begin_unpinned(bucket, series):
    """Record the first round of such a series, given as a spec, a resource or a JSON file."""
    if isinstance(series, Path):
        series = json.loads(series.read_text())
    if isinstance(series, dict):
        series = parse_series(
            {key: series[key] for key in ("apiVersion", "kind", "metadata", "spec")}
        )
    is_unpinned = series.secure is not None and series.secure.model_digest is None
    if is_unpinned and read_record(bucket, series.output_key(series.first_round)) is None:
        progress = SeriesProgress(series.first_round, None, 0, ())
        start_round(series, bucket, bucket, progress, resume=True)
