"""The real reducer of the last release that could not keep parts in files."""

import asyncio

import pytest
from support.earlier_release import export
from support.knative_platform import FUNCTION, world
from support.parts_in_files import in_files, with_files
from support.reducer.object_server import ObjectServer
from support.reducer.processes import serving
from support.reducer.shards import make_shard

from gradsharding.errors import RoundFailed
from gradsharding.reason import Reason
from gradsharding_reducer.task import Outcome

RELEASE = "75c5137d"


def test_earlier_reducer_runs_the_round_only_with_the_advised_memory(tmp_path, monkeypatch):
    root = export(tmp_path, "reducer_image/gradsharding_reducer", release=RELEASE)
    monkeypatch.chdir(root / "reducer_image")  # `python -m` looks there first

    async def run(task, port):
        async with world(ready=False) as here:
            here.api.url = f"http://127.0.0.1:{port}/"
            platform = await here.make()
            await platform.prepare(with_files(FUNCTION))
            with pytest.raises(RoundFailed) as caught:
                await platform.invoke(in_files(task), 1)
            assert (await platform.invoke(task, 2)).outcome is Outcome.DONE
            return caught.value

    with ObjectServer() as server, serving(server) as (_, port):
        task = make_shard(server, [("F32", 100)], [1, 2], part_bytes=3000).task
        error = asyncio.run(run(task, port))
    assert error.reason is Reason.FUNCTION_OUTDATED
    for text in ("temporary files", "memoryMiB to 720", "functions.image"):
        assert text in error.message
