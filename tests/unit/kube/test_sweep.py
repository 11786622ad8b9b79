import asyncio
from datetime import datetime

import pytest
from kubernetes.aio.client import ApiException
from support.passing_time import PassingTime

from gradsharding._coordinator.platforms.knative.service import LAST_USED
from gradsharding.kube.sweep import Sweep, is_expired, is_idle, sweep_forever

NOW = datetime.fromisoformat("2026-11-01T10:00:00Z").timestamp()


def round_(ttl=600, ended="2026-11-01T09:50:00Z", state="True", **meta):
    status = {"conditions": [{"type": "Succeeded", "status": state}]}
    if ended:
        status["completionTime"] = ended
    spec = {} if ttl is None else {"ttlSecondsAfterFinished": ttl}
    return {
        "metadata": {"namespace": "ns", "name": "r", "uid": "u", **meta},
        "spec": spec,
        "status": status,
    }


@pytest.mark.parametrize(
    ("body", "expired"),
    [
        (round_(), True),
        (round_(601), False),
        (round_(0), True),
        (round_(state="False"), True),
        (round_(None), False),
        (round_(state="Unknown"), False),
        (round_(ended=None), False),
        ({"spec": {"ttlSecondsAfterFinished": 0}}, False),
    ],
)
def test_expired(body, expired):
    assert is_expired(body, NOW) is expired


def service(used="2026-11-01T08:59:59Z", owners=(), created="2026-01-01T00:00:00Z"):
    meta = {"namespace": "ns", "name": "f", "creationTimestamp": created}
    if used is not None:
        meta["annotations"] = {LAST_USED: used}
    if owners:
        meta["ownerReferences"] = [{"uid": uid} for uid in owners]
    return {"metadata": meta}


@pytest.mark.parametrize(
    ("body", "idle"),
    [
        (service(), True),
        (service(used="2026-11-01T09:00:01Z"), False),
        (service(owners=["ended"]), True),
        (service(owners=["ended", "running"]), False),
        (service(used=None), True),
        (service(used=None, created="2026-11-01T09:30:00Z"), False),
        (service(used="yesterday"), True),
    ],
)
def test_idle(body, idle):
    assert is_idle(body, {"running"}, NOW, 3600) is idle


class Api:
    """A fake API for rounds and Services that records deletions."""

    def __init__(self, rounds=(), services=(), error=None):
        self.found, self.services, self.error = rounds, services, error
        self.deleted = []

    async def rounds(self, namespace):
        for one in self.found:
            yield one

    async def delete_round(self, namespace, name, uid):
        if self.error:
            raise self.error
        self.deleted.append((namespace, name, uid))

    async def list_services(self, namespace):
        if isinstance(self.services, Exception):
            raise self.services
        return self.services

    async def delete_service(self, service):
        namespace, name = service["metadata"]["namespace"], service["metadata"]["name"]
        self.deleted.append((namespace, name))


def run(api, namespaces=("ns",), reconcilers=()):
    swept = Sweep(api, api, namespaces or (None,), 3600, lambda: reconcilers, lambda: NOW)
    asyncio.run(swept.once())
    return api.deleted


def test_one_sweep():
    api = Api(
        [round_(), round_(None), round_(deletionTimestamp="now")],
        [service(), service(owners=["running"])],
    )
    assert run(api, None, {"running": object()}) == [("ns", "r", "u"), ("ns", "f")]


def test_without_knative():
    assert run(Api([round_()], ApiException(status=404))) == [("ns", "r", "u")]


def test_already_deleted_round_does_not_stop_sweep():
    assert run(Api([round_()], [service()], ApiException(status=404))) == [("ns", "f")]


def test_forbidden_listing_raises():
    with pytest.raises(ApiException):
        run(Api([], ApiException(status=403)))


class FailingNamespaces(Api):
    """Fail to list the rounds of a namespace whose name is an HTTP status."""

    async def rounds(self, namespace):
        if namespace.isdecimal():
            raise ApiException(status=int(namespace))
        async for one in super().rounds(namespace):
            yield one


def test_deleted_namespace_is_skipped_silently(caplog):
    api = FailingNamespaces([round_()], [service()])
    assert run(api, ("403", "ns")) == [("ns", "r", "u"), ("ns", "f")]
    assert not [record for record in caplog.records if record.levelname != "INFO"]


def test_failing_namespace_does_not_block_others():
    api = FailingNamespaces([round_()])
    with pytest.raises(ApiException):
        run(api, ("500", "ns"))
    assert api.deleted == [("ns", "r", "u")]


def for_ever(time, works, is_available=lambda: True):
    time.run(sweep_forever(works, is_available, 60.0, time.sleep))


def test_sweeps_once_a_minute():
    time, done = PassingTime(30_000.0), []

    async def work():
        done.append(len(time.slept))

    for_ever(time, [work])
    assert time.slept == [60.0] * 500
    assert done == list(range(1, 501))


def test_sweep_pauses_during_api_outage():
    time, done = PassingTime(600.0), []

    async def work():
        done.append(len(time.slept))

    for_ever(time, [work], lambda: len(time.slept) > 7)
    assert done == [8, 9, 10]


@pytest.mark.parametrize(
    ("error", "level"),
    [(ApiException(status=500), "WARNING"), (OSError(), "WARNING"), (KeyError("a bug"), "ERROR")],
)
def test_failed_job_does_not_stop_sweeping(caplog, error, level):
    time, done = PassingTime(180.0), []

    async def fail():
        raise error

    async def work():
        done.append(len(time.slept))

    for_ever(time, [fail, work])
    assert done == [1, 2, 3]
    assert [record.levelname for record in caplog.records] == [level] * 3
    assert all(bool(record.exc_info) == (level == "ERROR") for record in caplog.records)
