"""A lone update's tensors are sampled concurrently, and those of many without further threads."""

import threading

import numpy as np
from support.round_kit import make_round, spec, upload

from gradsharding._coordinator.planning.inputs.sampling import SAMPLED_TENSORS
from gradsharding._coordinator.rounds.state.step import Calls

TENSORS = {f"{number}.weight": np.ones(300, np.float32) for number in range(SAMPLED_TENSORS)}


def sample(bucket, updates, on_read):
    for number in range(updates):
        upload(bucket, f"{number}.safetensors", TENSORS)
    bucket.store.before = lambda operation, _key: on_read() if operation == "read" else None
    round_ = make_round(bucket, spec=spec(updates_minCount=100))
    assert round_.reconcile(Calls()).counts.accepted == updates


def test_lone_update_is_sampled_in_one_round_trip(bucket):
    together = threading.Barrier(SAMPLED_TENSORS, timeout=60)
    turns = []
    sample(bucket, 1, lambda: turns.append(together.wait()))
    assert sorted(turns) == list(range(SAMPLED_TENSORS))


def test_many_updates_are_sampled_in_the_threads_that_read_their_headers(bucket):
    names = []
    sample(bucket, 20, lambda: names.append(threading.current_thread().name))
    assert len(names) == 20 * SAMPLED_TENSORS
    assert all(name.startswith("inspect") for name in names)
