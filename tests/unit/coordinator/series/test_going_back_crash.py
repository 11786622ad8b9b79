"""A FedAdam series that is ruined and taken back ends like one that was never ruined."""

import copy
import itertools

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.resumed_series import run
from support.round_kit import tensors
from support.series_kit import POINTER, fill, pointer, typed
from support.server_step_rounds import put
from support.sweeps import sampled

from gradsharding.api.pointer import SeriesState

TAKEN_BACK = {"rounds": 6, "discardedRounds": [3], "retention": {"rounds": 3}}


class Killed(BaseException):
    """Ends a call as a killed process would."""


class Killer:
    """A store hook that kills the runner at a request, and fails all that its threads still make."""

    def __init__(self, is_fatal):
        self._is_fatal = is_fatal
        self.has_killed = False

    def __call__(self, operation, key):
        self.has_killed = self.has_killed or self._is_fatal(operation, key)
        if self.has_killed:
            raise Killed


def run_until_killed(bucket, is_fatal, **changes):
    bucket.store.before = Killer(is_fatal)
    with pytest.raises(Killed):
        run(bucket, **changes)
    bucket.store.before = lambda *_: None


def deliver(bucket, number, step, factor=1):
    """Upload for a round what the sites send in this step of an undisturbed series."""
    for site in range(3):
        values = tensors(10 * step + site)
        values["layer.weight"] *= factor
        put(bucket, f"digits/{number}/updates/{site}.safetensors", typed(values))


def model(bucket, number):
    return safetensors.numpy.load(bucket.get(f"digits/{number}/model.safetensors"))


@pytest.fixture(scope="module")
def expected():
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        fill(bucket, rounds=(1, 2, 3, 4))
        assert run(bucket, rounds=4).failure is None
        return model(bucket, 4)


@pytest.fixture
def ruined():
    """Round 3 is ruined, and round 4 was interrupted just before it completed its outputs."""
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        fill(bucket, rounds=(1, 2, 4))
        deliver(bucket, 3, step=3, factor=1000)
        run_until_killed(
            bucket,
            lambda operation, key: operation == "complete_upload" and key.startswith("digits/4/"),
            rounds=6,
        )
        deliver(bucket, 5, step=3)
        deliver(bucket, 6, step=4)
        yield bucket


def assert_recovered(bucket, expected):
    end = run(bucket, **TAKEN_BACK)
    assert (end.progress.succeeded, end.progress.dropped) == (4, (3, 4))
    assert end.standing.warnings == ()
    now = pointer(bucket)
    assert (now.state, now.model.key) == (SeriesState.FINISHED, "digits/6/model.safetensors")
    np.testing.assert_equal(model(bucket, 6), expected)
    assert not bucket.store.content(bucket.name).uploads


@pytest.mark.soak  # tests/e2e has a real run of this feature.
def test_series_ends_as_if_it_had_never_been_ruined(ruined, expected):
    assert_recovered(ruined, expected)


@sampled(9)
@pytest.mark.slow
def test_runner_is_killed_at_any_request_while_it_goes_back(ruined, expected, stride):
    store = ruined.store
    snapshot = copy.deepcopy(store.buckets)
    for fatal in itertools.count(0, stride):
        store.buckets = copy.deepcopy(snapshot)
        requests = []

        def is_fatal(operation, key, fatal=fatal, requests=requests):
            requests.append((operation, key))
            return len(requests) > fatal

        run_until_killed(ruined, is_fatal, **TAKEN_BACK)
        assert_recovered(ruined, expected)
        # The round's own requests follow, whose crashes other tests cover.
        if ("list", "digits/5/updates/") in requests:
            break
    assert ("put_over", POINTER) in requests
