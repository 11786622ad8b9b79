import pytest

from gradsharding._coordinator.rounds.state.outcome import Attempt
from gradsharding._shared.store.wire.requests import LAGGED_REQUESTS
from gradsharding.kube.runtime.metrics import Metrics


def attempt(outcome, **changes):
    fields = {
        "revision": 1, "shard": 0, "first_part": 1, "last_part": 2, "detail": "", "started": 10.0, "finished": 12.0,
        "bytes_read": 100, "bytes_written": 50, "gets": 0, "retries": 0, "seconds": {}, "peak_rss_bytes": 0, "range_bytes": 0,
        "prefetch": 0, "platform": "knative", "request_id": "", "memory_cap": "",
    }  # fmt: skip
    return Attempt(**{**fields, "outcome": outcome, **changes})


@pytest.mark.parametrize("outcome", ["Done", "Partial", "BadValues"])
def test_response_records_duration_and_bytes(outcome):
    metrics = Metrics()
    metrics.attempts([attempt(outcome), attempt(outcome, started=13.0)], "FedAvg")
    metrics.attempts([attempt(outcome)], "FedMedian")
    get = metrics.registry.get_sample_value
    labels = {"platform": "knative", "method": "FedAvg"}
    assert get("gradsharding_shard_seconds_count", labels) == 2
    assert get("gradsharding_shard_seconds_sum", labels) == 2.0, (
        "clocks that differ give no negative time"
    )
    assert get("gradsharding_read_bytes_total") == 300


@pytest.mark.parametrize("outcome", ["OutOfMemory", "TimedOut", "SourceGone", "Denied"])
def test_failure_counts_as_retry(outcome):
    metrics = Metrics()
    metrics.attempts([attempt(outcome)], "FedAvg")
    get = metrics.registry.get_sample_value
    assert get("gradsharding_retries_total", {"cause": outcome}) == 1
    assert get("gradsharding_read_bytes_total") == 0


def test_registries_are_independent():
    first, second = Metrics(), Metrics()
    first.running.set(3)
    assert second.registry.get_sample_value("gradsharding_rounds_running") == 0


def test_repeated_requests_are_counted():
    metrics = Metrics()
    get = metrics.registry.get_sample_value
    before = get("gradsharding_lagged_requests_total")

    metrics.attempts([attempt("Done", retries=2), attempt("Partial", retries=1)], "FedAvg")
    LAGGED_REQUESTS.increment()

    assert get("gradsharding_reducer_repeated_requests_total") == 3
    assert get("gradsharding_lagged_requests_total") == before + 1
