"""A resumed trial gives its open evaluations their full time again."""

from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.memory_store import MemoryStore

from gradsharding._shared.documents.evaluation import (
    ModelEvaluations,
    ModelId,
    read_record,
    record_key,
)
from gradsharding._tools.reports.evaluations import EvaluationSummary
from gradsharding._tools.reports.report import RoundSummary, SeriesReport
from gradsharding._tools.trials.trial import restart_deadlines

POINTER = "trial/latest.json"


@pytest.fixture
def bucket():
    with closing(MemoryStore()) as store:
        yield store.bucket("simulation")


def test_only_open_evaluations_start_again(bucket):
    frozen = ModelEvaluations(0, ModelId("trial/0/model", "a"), 10, ("north",), frozen=20)
    interrupted = ModelEvaluations(1, ModelId("trial/1/model", "b"), 30, ("north",))
    summaries = []
    for record in (frozen, interrupted):
        bucket.put(record_key(POINTER, record.number), record.to_json())
        summaries.append(EvaluationSummary(record.number, record.model.key, record.frozen))
    rounds = (RoundSummary(1, "Succeeded", "trial/1/model"),)
    report = SeriesReport("trial", "Finished", bucket.name, 1, 1, rounds, evaluations=summaries)
    series = SimpleNamespace(pointer=SimpleNamespace(key=POINTER))

    restart_deadlines(bucket, series, report, now=5000)

    assert read_record(bucket, POINTER, 0) == frozen
    assert read_record(bucket, POINTER, 1) == replace(interrupted, opened=5000)
