"""Fill the ring's slots with each block of each source of a task."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from gradsharding_reducer.network.s3_client import STREAM_BUFFER, Channel
from gradsharding_reducer.reading.blocks import ExtentIndex
from gradsharding_reducer.reading.stored import StoredRanges
from gradsharding_reducer.reading.streams import Stream, Turns, stretch_ends
from gradsharding_reducer.task import BASE, STATE, UPDATE

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from gradsharding_reducer.invocation.cancellation import Cancellation
    from gradsharding_reducer.network.allowed_origins import AllowedOrigins
    from gradsharding_reducer.network.s3_client import RetryPolicy
    from gradsharding_reducer.network.watchdog import Watchdog
    from gradsharding_reducer.reading.blocks import Block
    from gradsharding_reducer.task import ReduceTask


class Sources:
    """Reads a task's inputs over one connection per source if streamed, or else one per thread."""

    def __init__(
        self,
        task: ReduceTask,
        allowed: AllowedOrigins,
        stop: Cancellation,
        deadline: float,
        retry_policy: RetryPolicy,
        watchdog: Watchdog,
    ) -> None:
        """``stop`` cancels the reads, and ``deadline`` is passed to ``Channel``."""
        self._task = task
        self._stop = stop
        is_streamed = task.tuning.is_streamed
        if is_streamed:
            channel_count = len(task.read)
            stream_buffer = STREAM_BUFFER
        else:
            channel_count = task.tuning.prefetch
            stream_buffer = None
        self._channels = [
            Channel(allowed, stop, deadline, retry_policy, watchdog, stream_buffer)
            for _ in range(channel_count)
        ]

    @property
    def gets(self) -> int:
        """The number of GET requests sent."""
        return sum(channel.requests for channel in self._channels)

    @property
    def retries(self) -> int:
        """The number of retried requests."""
        return sum(channel.retries for channel in self._channels)

    def close(self) -> None:
        for channel in self._channels:
            channel.close()

    def fills(
        self, blocks: Sequence[Block], vectors: Sequence[tuple[int, int]]
    ) -> list[Callable[[int, memoryview], None]]:
        """Return one fill function per ring thread.

        There is one job per block and source, ordered by block and then by ``task.order``.
        ``vectors`` gives each block's byte range in a state vector.
        """
        task = self._task
        read = self._task.read
        order = task.order
        jobs = len(blocks) * len(read)
        indices = [ExtentIndex(source.extents) for source in read]
        stored = StoredRanges(task)

        def decode_job(job: int) -> tuple[int, int, str]:
            """Return a job's block index, source index and source role."""
            number, place = divmod(job, len(read))
            return number, order[place], read[order[place]].role

        def stream(channel: Channel, source: int) -> Stream:
            return Stream(channel, source, read[source].objects, indices[source])

        def span(number: int, source: int) -> tuple[int, int]:
            if read[source].role == STATE:
                return vectors[number]
            return stored.range(source, blocks[number])

        def is_read(number: int, role: str) -> bool:
            return not blocks[number].is_copied or role == BASE

        def request_block(channel: Channel, job: int, slot: memoryview) -> None:
            number, source, role = decode_job(job)
            if is_read(number, role):
                start, end = span(number, source)
                stream(channel, source).read(start, end, end, slot)

        if not task.tuning.is_streamed:
            return [partial(request_block, channel) for channel in self._channels[:jobs]]

        # The base and the state streams span copied blocks; the update streams stop at long ones.
        everywhere = stretch_ends(blocks, through_copied=True)
        ends = {
            UPDATE: stretch_ends(blocks, through_copied=False),
            BASE: everywhere,
            STATE: everywhere,
        }
        turns = Turns(len(read), self._stop)
        streams = [stream(channel, source) for source, channel in enumerate(self._channels)]

        def stream_block(job: int, slot: memoryview) -> None:
            number, source, role = decode_job(job)
            with turns.turn(source, number):
                if is_read(number, role):
                    _, until = span(ends[role][number], source)
                    streams[source].read(*span(number, source), until, slot)

        return [stream_block] * min(task.tuning.prefetch, jobs)
