"""``run`` when the file of a custom method changes during a series."""

import asyncio
from contextlib import nullcontext

import pytest
from support.custom_rounds import write_method
from support.memory_store import MemoryStore
from support.series_kit import fill, series

from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding._tools.running.series import SeriesCallbacks, execute_series
from gradsharding._tools.session.progress import ProgressReporter
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.series import parse_series
from gradsharding.errors.reason import Reason

SOURCE = """
    def method(deltas, shares, state):
        state[0] += shares @ deltas
        return state[0] / {}
"""


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        yield store.bucket("federation")


def run(bucket, path, before_round=lambda _number: None, **fields):
    """Run a series of this file, and interrupt it if a round waits."""
    custom = declare(path, {}).function.to_document()
    template = {"aggregation": {"method": "Custom", "custom": custom}}
    defaults = {"rounds": 2, "onRoundFailure": "Skip", "template": template}
    spec = parse_series(series(**defaults | fields))
    runtime = Runtime(open_buckets=lambda *_: (bucket, bucket), method=path)

    def observe(number):
        before_round(number)
        return nullcontext(ProgressReporter(lambda _progress: None, number))

    def notify(message):
        if "keeps its updates" in message:
            raise InterruptedError(message)

    callbacks = SeriesCallbacks(observe, notify, lambda _result: None)
    return execute_series(spec, runtime, "local", callbacks, asyncio.run)


def test_round_waits_for_its_file_until_the_series_names_another(bucket, tmp_path):
    fill(bucket)
    path = write_method(tmp_path, SOURCE.format(1))

    def edit(number):
        if number == 2:
            write_method(tmp_path, SOURCE.format(2))

    with pytest.raises(InterruptedError, match="sha256"):
        run(bucket, path, edit)

    ended = run(bucket, path)
    assert (ended.reason, ended.failed_round) == (Reason.CUSTOM_METHOD_UNAVAILABLE, 2)

    repeated = run(bucket, path)
    assert (repeated.succeeded, repeated.completed, repeated.skipped) == (True, 2, ())


@pytest.mark.parametrize(("name", "keeps_state"), [("method", True), ("other", False)])
def test_new_series_continues_only_the_state_of_its_function(bucket, tmp_path, name, keeps_state):
    fill(bucket)
    key = parse_series(series()).output_key
    assert run(bucket, write_method(tmp_path, SOURCE.format(1)), rounds=1).succeeded
    path = write_method(tmp_path, SOURCE.format(1).replace("method", name))

    assert run(bucket, path, rounds=1, firstRound=2, initialModel={"key": key(1)}).succeeded

    assert bool(committed_manifest(bucket, key(2)).state_before) is keeps_state
