"""Concurrent reads: their results, errors and threads, and the critical path of a round."""

import threading

import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import AT_ONCE, OUTPUT, make_round, run, spec, tensors, upload
from support.waves import PATIENCE, Waves

from gradsharding._coordinator.planning.estimates.cost import (
    BEFORE,
    CLIENT,
    MEASURING,
    MEASURING_WAVES,
    ROUND,
    SHARD,
    VECTOR,
    Requests,
    total,
)
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._shared.parallel import MAX_AT_ONCE, read_each
from gradsharding.api.members import Member


def test_reads_overlap_and_keep_their_order():
    together = threading.Barrier(MAX_AT_ONCE)
    workers = set()

    def read(number):
        together.wait(PATIENCE)
        workers.add(threading.current_thread())
        return -number

    numbers = range(3 * MAX_AT_ONCE)
    assert read_each(read, numbers) == [-number for number in numbers]
    assert len(workers) == MAX_AT_ONCE


@pytest.mark.parametrize("free", [0, 2])
def test_threads_are_bounded_and_returned(free):
    threads, together, workers = threading.Semaphore(free), threading.Barrier(free + 1), set()

    def read(_):
        together.wait(PATIENCE)
        workers.add(threading.current_thread())

    read_each(read, range(12), threads)
    assert len(workers) == free + 1
    assert [threads.acquire(blocking=False) for _ in range(free + 1)] == [True] * free + [False]


def test_earliest_error_is_raised_after_all_reads_have_ended():
    second_failed = threading.Event()

    def read(number):
        if number:
            second_failed.set()
        assert second_failed.wait(PATIENCE)
        raise KeyError(number)

    with pytest.raises(KeyError, match="0"):
        read_each(read, range(2))


def test_no_read_starts_after_an_error():
    started = []
    with pytest.raises(ZeroDivisionError):
        read_each(lambda n: started.append(n) or 1 / n, [1, 0, 2], threading.Semaphore(0))
    assert started == [1, 0]


HEADERS = "read_first " * 5
SAMPLES = "read " * 5
MEAN = f"""
    get list, stat, list, {HEADERS}, {SAMPLES}, create_upload, put_new,
    list stat put,
    list stat, put_new,
    stat, complete_upload,
    stat get get, put put,
    list list_uploads, delete, delete"""
KRUM = f"""
    get list, stat, list, {HEADERS}, put_new,
    list stat,
    list stat, get, put_new,
    stat, stat, stat, create_upload, put_new,
    list stat put,
    list stat, put_new,
    stat, complete_upload,
    stat get get, put put,
    list list_uploads, delete, delete"""
MOMENTUM = f"""
    get list, stat, stat, read, list, read, {HEADERS}, {SAMPLES},
    stat, create_upload create_upload, put_new,
    list stat put put,
    list stat, put_new,
    stat, stat, list_parts list_parts, complete_upload,
    stat, stat, complete_upload,
    stat get get, stat, put put,
    list list_uploads list_uploads, delete, delete"""
"""The waves of each round, with one line per reconciliation."""


@pytest.mark.parametrize(
    ("changes", "expected", "more_requests"),
    [
        pytest.param({}, MEAN, [Requests(5, 0)], id="FedAvg"),
        pytest.param(
            {"aggregation": {"method": "Krum", "weighting": "Uniform", "byzantine": 1}},
            KRUM,
            [MEASURING, SHARD],
            id="Krum",
        ),
        pytest.param(
            {
                "aggregation": {"method": "FedAvgM", "base": {"key": "base.safetensors"}},
                "output_statePrefix": "state/",
            },
            MOMENTUM,
            [VECTOR, BEFORE, Requests(6, 0)],
            id="FedAvgM",
        ),
    ],
)
def test_waves_have_the_requests_of_the_cost_model(bucket, changes, expected, more_requests):
    for i in range(5):
        upload(bucket, f"{i}.safetensors", tensors(i))
    upload(bucket, "base.safetensors", tensors(9), prefix="")
    wanted = spec(updates_minCount=5, updates_maxCount=5, function_shards=1, **changes)
    round_ = make_round(bucket, spec=wanted, rerun=True)
    bucket.store.before = waves = Waves(expected)
    round_.prepare_rerun()
    assert run(round_, InlinePlatform(bucket.origin), pauses=AT_ONCE).reason == "Succeeded"
    assert waves.seen == waves.expected
    shared_view = Requests(0, 1)
    counted = [(1, one) for one in (ROUND, shared_view, *more_requests)]
    gets, puts = total((5, CLIENT), *counted)
    # VECTOR is an average: each vector is also checked before every later one is completed.
    assert waves.requests() == (gets - (VECTOR in more_requests), puts)


def test_cost_model_counts_the_waves_of_a_measuring_pass():
    samples = 1  # Krum needs none
    configuration = 1  # of the function, which is checked for each plan
    assert KRUM.count(",") - MEAN.count(",") + samples + configuration == MEASURING_WAVES


def waiting_round(bucket, **changes):
    """Return a round of a series that has the update of member 0, and waits for that of 1."""
    upload(bucket, "0.safetensors", tensors(0))
    round_ = make_round(
        bucket,
        spec=spec(function_shards=1, **changes),
        members=lambda: (Member("0"), Member("1")),
        timing=Timing().in_series(),
        keeps_result=True,
        leaves_cleanup=True,
    )
    assert round_.reconcile(Calls()).awaited == ("1",)
    return round_


def test_waiting_round_plans_in_seven_waves_and_commits_in_six(bucket, platform):
    round_ = waiting_round(bucket)
    upload(bucket, "1.safetensors", tensors(1))
    planning = "stat, list list stat, read_first, read, create_upload, put_new, list stat put"
    committing = "list stat, put_new, stat, complete_upload, stat get get, put"
    bucket.store.before = waves = Waves(f"{planning}, {committing}")
    assert round_.collection.peek()
    assert run(round_, platform, pauses=AT_ONCE).reason == "Succeeded"
    assert waves.seen == waves.expected


def test_waiting_round_uses_a_base_that_was_replaced_before_the_last_update(bucket):
    upload(bucket, "base.safetensors", tensors(8), prefix="")
    aggregation = {"method": "FedAvgM", "base": {"key": "base.safetensors"}}
    round_ = waiting_round(bucket, aggregation=aggregation, output_statePrefix="state/")
    upload(bucket, "base.safetensors", tensors(9), prefix="")
    upload(bucket, "1.safetensors", tensors(1))
    round_.reconcile(Calls())
    plan = round_.reconcile(Calls()).plan
    assert plan.base_model.read[0].object.etag == bucket.stat("base.safetensors").etag


def test_waiting_round_plans_nothing_after_a_rival_has_finished(bucket, platform):
    round_ = waiting_round(bucket)
    upload(bucket, "1.safetensors", tensors(1))
    assert run(make_round(bucket, wait=False), platform).succeeded
    assert round_.reconcile(Calls()).finished.reason == "Succeeded"
    assert list(bucket.list(f"{OUTPUT}.round/")) == []


@pytest.mark.parametrize("outcome", [b"unreadable", None], ids=["unreadable", "Failed"])
def test_committed_result_takes_precedence_over_outcome(bucket, platform, outcome):
    key = f"{OUTPUT}.round/uid-1/1/outcome.json"
    assert run(make_round(bucket, wait=False), platform).reason == "QuorumNotMet"
    outcome = outcome or bucket.get(key)
    bucket.delete([key])
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    assert run(make_round(bucket, wait=False), platform).succeeded
    bucket.put(key, outcome)
    assert make_round(bucket).reconcile(Calls()).finished.reason == "Succeeded"
    assert bucket.get(key) is None
