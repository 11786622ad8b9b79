"""The parallel map without a budget. ``rounds/test_overlapping_reads.py`` tests it with one."""

import signal
import threading
from functools import partial

import pytest

from gradsharding._coordinator.members.documents import concurrently
from gradsharding._shared.parallel import parallel_map, results_in_order

PATIENCE = 30


def test_calls_overlap_in_threads_that_end_with_the_map():
    together = threading.Barrier(3)
    workers = set()

    def work(number):
        together.wait(PATIENCE)
        workers.add(threading.current_thread())
        return -number

    assert parallel_map(work, range(6), 3, name="test") == [0, -1, -2, -3, -4, -5]
    assert len(workers) == 3
    assert not any(worker.is_alive() for worker in workers)


def test_no_thread_starts_once_every_item_is_taken(monkeypatch):
    started = []

    def run_at_once(thread):
        started.append(thread)
        thread.run()

    monkeypatch.setattr(threading.Thread, "start", run_at_once)
    assert parallel_map(abs, range(10), 10, name="test") == list(range(10))
    assert len(started) == 1


def test_interrupt_stops_the_map_and_waits_for_the_running_call():
    stop = threading.Event()
    finished = []

    def work(number):
        signal.raise_signal(signal.SIGINT)
        finished.append((number, stop.wait(PATIENCE)))

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            parallel_map(work, range(3), 1, name="test", stop=stop)
    finally:
        signal.signal(signal.SIGINT, before)
    assert finished == [(0, True)]


def test_one_members_failure_does_not_hold_up_the_others():
    served = []

    def serve(number):
        served.append(number)
        raise KeyError(number)

    with pytest.raises(KeyError) as raised:
        concurrently(serve, range(100))
    assert raised.value.args == (0,)
    assert sorted(served) == list(range(100))


def streaming_threads():
    return [thread for thread in threading.enumerate() if thread.name == "streaming"]


def test_streamed_results_keep_their_order_when_a_later_call_ends_first():
    later_is_done = threading.Event()
    calls = [partial(later_is_done.wait, PATIENCE), later_is_done.set]
    assert list(results_in_order(calls, 2, name="streaming")) == [True, None]
    assert streaming_threads() == []


def test_stream_takes_few_calls_ahead_and_ends_when_it_is_abandoned():
    numbers = iter(range(1000))
    results = results_in_order((partial(int, number) for number in numbers), 3, name="streaming")
    assert next(results) == 0
    assert next(numbers) == 7
    assert len(streaming_threads()) == 2
    del results
    assert streaming_threads() == []


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize(("second", "error"), [("x", ValueError), ("2", KeyError)])
def test_error_of_the_streams_iterator_comes_in_its_turn(threads, second, error):
    def calls():
        yield partial(int, "1")
        yield partial(int, second)
        raise KeyError

    results = results_in_order(calls(), threads, name="streaming")
    assert next(results) == 1
    with pytest.raises(error):
        list(results)
    assert streaming_threads() == []


def test_interrupt_ends_the_streams_threads():
    def calls():
        yield int
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        next(results_in_order(calls(), 3, name="streaming"))
    assert streaming_threads() == []


def test_stream_works_when_no_thread_can_start(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    calls = (partial(int, number) for number in range(20))
    assert list(results_in_order(calls, 3, name="streaming")) == list(range(20))
