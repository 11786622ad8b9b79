import re
from datetime import UTC, datetime

import pytest
from kubernetes.aio.client import (
    V1ObjectMeta,
    V1Pod,
    V1PodCondition,
    V1PodStatus,
)
from support.pods import NO_ROOM, RUNNING, ended, pod, waiting

from gradsharding._coordinator.platforms.knative.pods import killed_for_memory, why_not_running


@pytest.mark.parametrize(
    ("found", "kill"),
    [
        (pod(), None),
        (pod(ended("Error", 1)), None),
        (pod(ended("OOMKilled")), ("uid", 1)),
        (pod(RUNNING, ended("OOMKilled"), restarts=1), ("uid", 1)),
        (pod(waiting("CrashLoopBackOff"), ended("OOMKilled"), restarts=2), ("uid", 2)),
        (pod(ended("OOMKilled"), ended("OOMKilled"), restarts=1), ("uid", 2)),
        (pod(ended("OOMKilled"), name="queue-proxy"), None),
        (V1Pod(metadata=V1ObjectMeta(name="p", uid="uid"), status=V1PodStatus()), None),
    ],
    ids=[
        "running",
        "failed",
        "killed",
        "restarted",
        "restarting",
        "killed again",
        "the sidecar",
        "no container yet",
    ],
)
def test_kill_identity_is_stable_across_restart(found, kill):
    assert killed_for_memory(found) == kill


def test_sigkill_without_a_reason_is_a_lack_of_memory():
    assert killed_for_memory(pod(ended("Error", 137))) == ("uid", 1)
    assert killed_for_memory(pod(RUNNING, ended("Error", 137), restarts=1)) == ("uid", 1)


def test_sigkill_of_a_leaving_pod_is_no_lack_of_memory():
    deleted = pod(ended("Error", 137), deleted=datetime.now(UTC))
    disruption = V1PodCondition(type="DisruptionTarget", status="True")
    disrupted = pod(ended("Error", 137), conditions=[disruption])
    expelled = pod(ended("Error", 137))
    expelled.status.reason = "Evicted"
    assert [killed_for_memory(one) for one in (deleted, disrupted, expelled)] == [None] * 3


@pytest.mark.parametrize(
    ("pods", "pattern"),
    [
        ([], "^$"),
        ([pod()], "^$"),
        ([pod(waiting("ContainerCreating"))], "^$"),
        ([pod(), pod(conditions=NO_ROOM)], "scheduled.*0/1 nodes: Insufficient memory"),
        ([pod(conditions=NO_ROOM, deleted=datetime.now(UTC))], "^$"),
        ([pod(waiting("ImagePullBackOff", "not found"))], "ImagePullBackOff: not found"),
        ([pod(waiting("ErrImagePull"))], "ErrImagePull: image"),
        ([pod(waiting("CrashLoopBackOff"), ended("Error", 255))], "exit code 255.*image"),
        ([pod(waiting("CrashLoopBackOff"), ended("Error"))], "^$"),
        ([pod(waiting("CrashLoopBackOff"), ended("Error"), name="proxy")], "exit code 137"),
        ([pod(waiting("CrashLoopBackOff"), ended("OOMKilled"))], "^$"),
    ],
)
def test_why_pods_do_not_run(pods, pattern):
    assert re.search(pattern, why_not_running(pods))


def test_reason_is_truncated():
    assert len(why_not_running([pod(waiting("ErrImagePull", "x" * 9999))])) == 500
