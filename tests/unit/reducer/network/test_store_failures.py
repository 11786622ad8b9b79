"""A reducer names the store as its cause, and does so before its timeout."""

import socket
import threading

import pytest
from support.reducer.object_server import ObjectServer, error
from support.reducer.shards import make_shard

from gradsharding._coordinator.execution.task_budget import budget
from gradsharding_reducer.invocation.failures import ReducerFailure, StoreFailure
from gradsharding_reducer.network.addresses import connect_first
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.s3_client import RetryPolicy
from gradsharding_reducer.reduce import reduce


def failure_of(server, failing_method, respond, **options):
    task = make_shard(server, [("F32", 100)], [1, 2], part_bytes=3000, **options).task
    server.faults = lambda method, _path, _nth: respond if method == failing_method else None
    with pytest.raises(ReducerFailure) as caught:
        reduce(task, AllowedOrigins((server.origin,)), retry_policy=RetryPolicy(first_delay=0.0))
    return caught.value


@pytest.mark.parametrize(
    ("method", "status", "code", "kind"),
    [
        ("PUT", 507, "XMinioStorageFull", StoreFailure),
        ("PUT", 400, "XMinioAdminBucketQuotaExceeded", StoreFailure),
        ("PUT", 405, "MethodNotAllowed", StoreFailure),
        ("PUT", 500, "InternalError", StoreFailure),
        ("GET", 503, "SlowDown", StoreFailure),
        ("GET", 416, "InvalidRange", ReducerFailure),
        ("GET", 400, "InvalidRequest", ReducerFailure),
    ],
)
def test_only_trouble_that_a_repair_ends_blames_the_store(method, status, code, kind):
    with ObjectServer() as server:
        failure = failure_of(server, method, lambda handler: error(handler, status, code))
    assert type(failure) is kind
    assert code in str(failure)


def test_silence_on_a_reused_connection_is_reported():
    """A failure within a second is always retried, so half of the budget must exceed that."""
    released = threading.Event()
    with ObjectServer() as server:
        try:
            failure = failure_of(server, "PUT", lambda _handler: released.wait(), budget=2.5)
        finally:
            released.set()
    assert type(failure) is StoreFailure
    assert "1 attempt;" in str(failure)


@pytest.mark.parametrize("timeout", [10, 15, 30, 60, 300, 900])
@pytest.mark.parametrize("share_before_silence", [0.0, 0.5])
def test_retries_use_the_budget_and_end_before_the_timeout(timeout, share_before_silence):
    policy = RetryPolicy().within(0.0, budget(timeout))
    now = share_before_silence * budget(timeout)
    took = policy.timeout(now, is_retry=False)
    while policy.can_report_after(now + took, TimeoutError(), took):
        now += took
        took = policy.timeout(now, is_retry=True)
    assert budget(timeout) - 1 < now + took < timeout - 2


def test_function_that_has_overrun_its_budget_gives_a_request_the_usual_time():
    policy = RetryPolicy().within(0.0, budget(300))
    assert policy.timeout(295.0, is_retry=False) == policy.idle_seconds
    assert policy.can_report_after(295.0, ConnectionResetError(), took=0.01)


def test_slow_name_resolution_is_repeated_only_if_it_fits():
    policy = RetryPolicy().within(0.0, budget(60))
    assert policy.can_report_after(20.0, socket.gaierror(), took=20.0)
    assert not policy.can_report_after(40.0, socket.gaierror(), took=20.0)


def test_no_further_silent_address_is_tried_once_the_time_is_up(monkeypatch):
    tried = []

    def drop(address, _timeout):
        tried.append(address)
        raise TimeoutError

    monkeypatch.setattr(socket, "create_connection", drop)
    with pytest.raises(TimeoutError):
        connect_first(["127.0.0.1", "127.0.0.2"], 9000, 30.0, until=0.0)
    assert tried == [("127.0.0.1", 9000)]
