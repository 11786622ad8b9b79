"""Keep the clock from deciding which sites count in a trial."""

from dataclasses import replace

from gradsharding._shared.documents.evaluation import read_record, record_key
from gradsharding._shared.documents.keys import ROUND_STORE_SUFFIX
from gradsharding._shared.store import Bucket
from gradsharding._tools.reports.report import SeriesReport
from gradsharding.api.series import SeriesSpec


def restart_deadlines(bucket: Bucket, series: SeriesSpec, report: SeriesReport, now: float) -> None:
    """Give the open round and evaluations their full time again. No runner may be running.

    A real series keeps its deadlines, because its sites work on while the runner is down. The sites
    of a trial stop with it.
    """
    current = report.latest
    if current.state == "Open":
        stored = bucket.list(current.key + ROUND_STORE_SUFFIX)
        bucket.delete([info.key for info in stored if info.key.endswith("/deadline.json")])
    assert series.pointer is not None
    open_models = [model.round for model in report.evaluations if model.frozen_at is None]
    for number in open_models:
        record = read_record(bucket, series.pointer.key, number)
        if record is not None:
            reopened = replace(record, opened=now)
            bucket.put(record_key(series.pointer.key, number), reopened.to_json())
