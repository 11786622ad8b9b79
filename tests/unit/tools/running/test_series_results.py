from contextlib import closing
from dataclasses import replace

from gradsharding._tools.session.results import ResultLog, RoundResult
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import Reason

RESULT = RoundResult(
    succeeded=True,
    reason=Reason.SUCCEEDED,
    message="two\nlines",
    round=1,
    bucket="federation",
    key="1/modèle.safetensors",
    etag="abc",
    size=96,
    participants=("a", "b"),
    rejected={"c": "truncated"},
    excluded={},
    seconds=0.1,
    manifest={"padding": "x" * 10_000},
    _report={"succeeded": True},
    warnings=(ModelWarning("MetricsLeftOut", "too many"),),
    metrics={"loss": 0.31},
)


def test_results_survive_spilling_to_disk():
    results = tuple(replace(RESULT, round=number) for number in range(100))
    with closing(ResultLog()) as log:
        for result in results:
            log.add(result)
        read = log.read()
    assert read == results
    assert read[-1].reason is Reason.SUCCEEDED
