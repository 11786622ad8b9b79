"""An invocation's memory does not grow with its number of blocks."""

import io
import tracemalloc
from dataclasses import replace

from support.reducer.invocations import run
from support.reducer.object_server import ObjectServer
from support.reducer.shards import make_shard

from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.task import Extent, Outcome, Run

BLOCK_BYTES = 4096


def memory_at_first_block(server, task, blocks):
    """Start the task as if it had this many blocks, and return its peak in Python's heap."""
    size = blocks * BLOCK_BYTES
    (source,) = task.sources
    task = replace(
        task,
        sources=(replace(source, extents=(Extent(0, size, 0, 8),)),),
        runs=(Run("F32", 0, size),),
        parts=(replace(task.parts[0], end=size),),
    )
    cancellation = Cancellation()
    tracemalloc.start()
    try:
        result = run(
            server, task, cancellation=cancellation, progress=lambda _: cancellation.cancel()
        )
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (result.outcome, result.bytes_read) == (Outcome.CANCELLED, BLOCK_BYTES)
    return peak


def test_blocks_are_not_listed():
    with ObjectServer() as server:
        task = make_shard(server, [("F32", 10_000)], [1], 40_000, BLOCK_BYTES, prefetch=1).task
        few = memory_at_first_block(server, task, 10)
        many = memory_at_first_block(server, task, 5000)
    # The server's thread and a new response each open a file, whose buffer may fall into the peak.
    buffers = 2 * io.DEFAULT_BUFFER_SIZE
    assert many < few + buffers + 100_000  # a list takes a megabyte
