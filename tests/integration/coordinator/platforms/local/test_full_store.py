"""A full store reaches the coordinator as such, from real reducer processes."""

import asyncio
import json

import pytest
from support.reducer.object_server import ObjectServer, error
from support.reducer.processes import post, serving
from support.reducer.shards import make_shard

from gradsharding._coordinator.platforms.base import FunctionFailed, FunctionSpec, StoreFailed
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.platforms.reducer_errors import failure_type


@pytest.fixture
def full():
    def reject(handler):
        error(handler, 507, "XMinioStorageFull")

    with ObjectServer(lambda method, _path, _nth: reject if method == "PUT" else None) as server:
        yield server, make_shard(server, [("F32", 100)], [1, 2], part_bytes=3000).task


def test_subprocess_names_the_store(full):
    server, task = full

    async def invoke():
        platform = LocalPlatform()
        try:
            await platform.prepare(FunctionSpec(256, 60, 1, 1, (server.origin,)))
            await platform.invoke(task, 1)
        finally:
            await platform.release()

    with pytest.raises(StoreFailed, match="XMinioStorageFull"):
        asyncio.run(invoke())


def test_server_names_the_store_beside_what_earlier_releases_read(full):
    server, task = full
    with serving(server) as (_, port):
        status, document, _ = post(port, task.to_json())
    assert status == 500
    assert "XMinioStorageFull" in document["error"]
    assert failure_type(json.dumps(document)) is StoreFailed
    assert failure_type(json.dumps({"error": document["error"]})) is FunctionFailed
