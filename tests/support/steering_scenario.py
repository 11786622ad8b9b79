"""A FedAdam series that is ruined, taken back, paused and resumed, for any runner.

The updates depend only on the model that they start from, so the series must end with the very
tensors of one that was never ruined. That holds only if the optimizer's state goes back too.
"""

import numpy as np
import safetensors.numpy
from support.e2e.waiting import wait_for
from support.inline_platform import InlinePlatform
from support.member_scenario import MODEL, PATIENCE, PATTERN, POINTER, START, STEPS, series_spec
from support.memory_store import MemoryStore
from support.round_kit import make_round, run

from gradsharding.api.pointer import Pointer
from gradsharding.api.series import parse_series

CHANGES = {"optimizer": {"method": "FedAdam", "serverLearningRate": 0.1}}
MEMBERS = ["north", "south"]
ROUNDS = 4
"""Round 2 is ruined and round 3 is abandoned, so two rounds count."""


def play(runner, bucket):
    """``runner`` is a ``member_scenario.Runner`` with the attribute ``changes``."""
    bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": START}))
    runner.changes = CHANGES
    runner.apply(MEMBERS, ROUNDS)
    runner.start()
    _train(bucket, 1, _opened(bucket, 1).model.key)
    _train(bucket, 2, _opened(bucket, 2).model.key, factor=-1000)
    _train(bucket, 3, _opened(bucket, 3).model.key, members=["north"])

    runner.changes = CHANGES | {"discardedRounds": [2], "suspend": True}
    runner.apply(MEMBERS, ROUNDS)
    pause = "round 4 will not start while spec.suspend is true"
    wait_for("the pause", lambda: pause in runner.output(), PATIENCE)
    remaining = MODEL.format(round=1)
    wait_for("the remaining model", lambda: _pointer(bucket).model.key == remaining, PATIENCE)
    assert not _pointer(bucket).accepts(3)
    assert not _pointer(bucket).accepts(4)

    runner.changes = CHANGES | {"discardedRounds": [2]}
    runner.apply(MEMBERS, ROUNDS)
    _train(bucket, 4, _opened(bucket, 4).model.key)
    runner.wait_until_finished()
    final = _tensor(bucket, _pointer(bucket).model.key)
    assert np.array_equal(final, _never_ruined(rounds=2))
    assert bucket.stat(MODEL.format(round=2)) is not None
    assert bucket.stat(MODEL.format(round=3)) is None
    assert "Traceback" not in runner.output()


def _pointer(bucket):
    body = bucket.get(POINTER)
    return body and Pointer.from_json(body, POINTER)


def _opened(bucket, number):
    def find():
        pointer = _pointer(bucket)
        return pointer if pointer and pointer.collects(number) else None

    return wait_for(f"round {number}", find, PATIENCE)


def _tensor(bucket, key):
    return safetensors.numpy.load(bucket.get(key))["w"]


def _train(bucket, number, model, factor=1, members=MEMBERS):
    start = _tensor(bucket, model)
    for name in members:
        trained = start / 2 + factor * STEPS[name] * PATTERN
        body = safetensors.numpy.save({"w": trained}, {"num_examples": "10"})
        bucket.put(f"sites/{number}/updates/{name}.safetensors", body)


def _never_ruined(rounds):
    spec = series_spec("federation", {}, MEMBERS, rounds, **CHANGES)
    head = {"apiVersion": "gradsharding.dev/v1alpha1", "kind": "AggregationSeries"}
    series = parse_series(head | {"metadata": {"name": "sites"}, "spec": spec})
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": START}))
        for number in range(1, rounds + 1):
            _train(bucket, number, MODEL.format(round=number - 1))
            round_ = make_round(bucket, spec=series.round(number, number - 1 or None))
            assert run(round_, InlinePlatform(bucket.origin)).succeeded
        return _tensor(bucket, MODEL.format(round=rounds))
