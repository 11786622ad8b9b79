"""The demo's attack breaks FedAvg but not the robust methods."""

import math

import numpy as np

from gradsharding._tools.demo import training
from gradsharding._tools.demo.attack import CLIPPED, METHODS, Attack, reverse_update
from gradsharding._tools.verification import reference

SMALL = Attack(rounds=4)


def test_reverse_update_negates_and_scales_the_step():
    base = {"w": np.array([1.0, 2.0], np.float32)}
    update = {"w": np.array([1.5, 1.0], np.float32)}
    assert reverse_update(base, update, 4.0)["w"].tolist() == [-1.0, 6.0]


def average(aggregation, shared, sent):
    """Aggregate with the reference methods; each client's tensors form one row."""
    rows = [b"".join(one[name].tobytes() for name in shared) for one in sent]
    base = b"".join(values.tobytes() for values in shared.values())
    names = ("method", "weighting", "clipping")
    parameters = {k: v for k, v in aggregation.items() if k not in names}
    method = aggregation["method"]
    if "byzantine" in parameters:
        distances = [math.fsum(sums) for sums in reference.squared_distances("F32", rows)]
        scores = reference.krum_scores(distances, len(rows), parameters["byzantine"])
        rows = [rows[i] for i in reference.krum_choice(method, scores, **parameters)]
    if "clipping" in aggregation:
        norms = [math.sqrt(math.fsum(reference.squared_norm("F32", row, base))) for row in rows]
        factors = [reference.clip_factor(n, aggregation["clipping"]["maxNorm"]) for n in norms]
        found = reference.clipped_mean("F32", rows, [1] * len(rows), factors, base)
    else:
        found = reference.METHODS[method]("F32", rows, [1] * len(rows), **parameters)
    numbers, at, model = np.frombuffer(found, "<f4"), 0, {}
    for name, values in shared.items():
        model[name] = numbers[at : at + values.size].reshape(values.shape)
        at += values.size
    return model


def learned(aggregation, attackers):
    """Train like the demo, aggregating with the reference methods."""
    examples, test = training.load_digits(SMALL.seed)
    split = training.dirichlet_split(examples.y, SMALL.clients, SMALL.alpha, SMALL.seed)
    shared = training.initial(SMALL.shape, SMALL.seed)
    for number in range(1, SMALL.rounds + 1):
        sent = []
        for client, indices in enumerate(split):
            seed = (SMALL.seed, number, client)
            update = training.train(shared, examples.take(indices), SMALL.schedule, seed)
            sent.append(
                reverse_update(shared, update, SMALL.boost) if client < attackers else update
            )
        shared = average(aggregation, shared, sent)
    return training.accuracy(shared, test)


def test_only_robust_methods_withstand_the_attack():
    clean = learned(METHODS["FedAvg"], 0)
    found = {name: learned(METHODS[name], SMALL.attackers) for name in METHODS}
    assert clean > 0.7
    assert found["FedAvg"] < 0.4
    assert min(found["FedMedian"], found["FedTrimmedAvg"], found["MultiKrum"]) > 0.6
    assert found["FedAvg"] < found[CLIPPED] < found["MultiKrum"]  # Clipping only limits damage.
