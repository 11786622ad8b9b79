"""Give one round to several subclasses, and write to ``result.json`` which of them are accepted."""

import json
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedTrimmedAvg

from gradsharding._site.flower_apps.aggregation import Aggregator, ModelChanged
from gradsharding._site.flower_apps.internals import new_context
from gradsharding._site.flower_apps.strategies import MessageRun

# As after compression, it is not what Flower would compute.
MODEL = {"0": np.array([3.001])}


def reorders(self, number, replies):
    return FedTrimmedAvg.aggregate_train(self, server_round=number, replies=reversed(replies))


def tries_a_subset(self, number, replies):
    result = FedTrimmedAvg.aggregate_train(self, number, replies)
    arrays, _ = drops_a_reply(self, number, replies)
    assert arrays["0"].numpy() == 4
    return result


def drops_a_reply(self, number, replies):
    return FedTrimmedAvg.aggregate_train(self, number, replies[1:])


def reweights(self, number, replies):
    replies[0].content["metrics"]["num-examples"] += 1
    return FedTrimmedAvg.aggregate_train(self, number, replies)


def clips(self, number, replies):
    replies[2].content["arrays"] = ArrayRecord([np.array([5.0])])
    return FedTrimmedAvg.aggregate_train(self, number, replies)


def trims_more(self, number, replies):
    self.beta = 0.4
    return FedTrimmedAvg.aggregate_train(self, number, replies)


def returns_nothing(self, number, replies):
    return None, None


def reply(value):
    metrics = MetricRecord({"num-examples": 1})
    return RecordDict({"arrays": ArrayRecord([np.array([value])]), "metrics": metrics})


def is_accepted(method):
    class Subclass(FedTrimmedAvg):
        aggregate_train = method

    run = MessageRun(Subclass(), {"grid": None, "initial_arrays": None, "num_rounds": 1})
    run.runs_subclass = True
    replies = {"a": reply(1.0), "b": reply(2.0), "c": reply(6.0)}
    try:
        Aggregator(run, print).train(1, replies, (), MODEL)
    except ModelChanged:
        return False
    return True


new_context(1, {}, {}, RecordDict())
methods = (reorders, tries_a_subset, drops_a_reply, reweights, clips, trims_more, returns_nothing)
results = {method.__name__: is_accepted(method) for method in methods}
Path("result.json").write_text(json.dumps(results))
