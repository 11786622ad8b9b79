"""The supervisor finds Kopf's tasks by their names, which are not part of Kopf's API."""

import asyncio

import pytest
from support.kubernetes_mock import LIMIT

from gradsharding.kube.main import KINDS
from gradsharding.kube.supervisor import STOP_FLAG_TASK, WATCH, find_tasks


@pytest.mark.parametrize(("namespaces", "scopes"), [(None, 1), (("a", "b"), 2)])
def test_supervisor_finds_each_watch_and_the_stop_flag_task(world, namespaces, scopes):
    """With other names, it would cancel healthy watches or restart Kopf forever."""
    operator = world.operator(namespaces=namespaces).operator
    world.cluster.wait(lambda: world.cluster.watches() >= scopes, "the watches")

    async def count_tasks():
        return len(find_tasks(WATCH)), len(find_tasks(STOP_FLAG_TASK))

    loop = operator.tasks[0].get_loop()
    counts = asyncio.run_coroutine_threadsafe(count_tasks(), loop).result(LIMIT)
    assert counts == (len(KINDS) * scopes, 1)
