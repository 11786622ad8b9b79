"""Threads and chunks change neither what verification finds, nor which fault it reports."""

import threading
from itertools import count

import numpy as np
import pytest
from support.encoded_updates import DELTAS, encoded_update
from support.inline_platform import InlinePlatform
from support.round_fixtures import bucket, store
from support.round_kit import OUTPUT, PREFIX, make_round, run, spec, upload

from gradsharding._tools.verification.comparison import CHUNK_ELEMENTS
from gradsharding._tools.verification.verify import verify
from gradsharding._tools.verification.workers import READS_AHEAD, Workers
from gradsharding_reducer.task import Run

__all__ = ["bucket", "store"]

BLOCK = Run("U8", 0, 1)
TIMEOUT = 60


def workers(threads=3, watch=lambda _read, _total: None):
    return Workers(threads, 0, watch)


def test_earlier_result_precedes_a_later_error_that_happened_first():
    has_failed = threading.Event()

    def work(item, _fetch):
        if item == 1:
            has_failed.set()
            raise LookupError
        return has_failed.wait(TIMEOUT)

    with workers().map(work, range(2)) as results:
        assert next(results) is True
        with pytest.raises(LookupError):
            next(results)


def test_only_a_few_items_and_reads_are_started_ahead():
    items = count()
    readers = (lambda _block: b"x" for _ in range(100))

    def work(item, fetch):
        return next(fetch(BLOCK, readers)) if item == 0 else None

    with workers(3).map(work, items) as results:
        next(results)
    assert next(items) == 4
    assert len(list(readers)) == 100 - READS_AHEAD - 1


def test_leaving_early_ends_a_block_that_is_still_reading():
    is_reading = threading.Event()

    def work(item, fetch):
        if item == 0:
            return is_reading.wait(TIMEOUT)
        for _ in fetch(BLOCK, (lambda _block: b"x" for _ in count())):
            is_reading.set()
        return None

    pool = workers()
    with pool.map(work, range(2)) as results:
        assert next(results) is True
    assert pool.bytes_read == 0


def test_callback_and_unsafe_work_stay_in_the_callers_thread():
    seen = set()

    def note(*_arguments):
        seen.add(threading.current_thread())

    pool = workers(watch=note)
    with pool.map(note, range(5), is_thread_safe=False) as results:
        list(results)
    with pool.map(lambda _item, fetch: list(fetch(BLOCK, [lambda _: b"x"])), range(5)) as results:
        list(results)
    assert seen == {threading.current_thread()}


@pytest.mark.parametrize("patch", ["Int8", "Int1"])
def test_block_of_several_chunks_is_compared_to_its_end(bucket, patch):
    elements = CHUNK_ELEMENTS + 300
    values = np.random.default_rng(0).standard_normal((3, elements)).astype(np.float16)
    upload(bucket, "base.safetensors", {"w": values[0]}, prefix="")
    for number in (1, 2):
        metadata = {"num_examples": str(number), **DELTAS}
        encodings = {"w": "int8"} if number == 1 else {}
        body = encoded_update({"w": values[number]}, encodings, metadata)
        bucket.put(f"{PREFIX}{number}.safetensors", body)
    wanted = spec(
        aggregation={"method": "FedAdam", "base": {"key": "base.safetensors"}},
        updates_content="Deltas",
        output_patch=patch,
        output_statePrefix="state/",
    )
    assert run(make_round(bucket, spec=wanted, wait=False), InlinePlatform(bucket.origin)).succeeded
    assert verify(bucket, bucket, OUTPUT).difference is None
    body = bytearray(bucket.get(OUTPUT))
    body[-2] ^= 1
    bucket.put(OUTPUT, bytes(body))
    assert verify(bucket, bucket, OUTPUT).difference.position == (elements - 1,)
