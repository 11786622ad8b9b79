"""Translate many small apps in one process, and write each series or error to ``cases.json``."""

import json
import sys
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, SimpleClientManager, workflow
from flwr.server import strategy as old
from flwr.serverapp import ServerApp
from flwr.serverapp import strategy as new

from gradsharding._site.flower_apps.arrays import from_record, to_record
from gradsharding._site.flower_apps.client import reply_metrics, reply_weights
from gradsharding._site.flower_apps.instructions import read_instructions
from gradsharding._site.flower_apps.internals import check_client
from gradsharding._site.flower_apps.project import FlowerApp
from gradsharding._site.flower_apps.server import run_server
from gradsharding._site.flower_apps.translation import Request, translate
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.errors import GradsShardingError

ZEROS = np.zeros(2, np.float32)
NAMED = ArrayRecord({"w": Array(ZEROS)})
COUNTS = {"w": np.zeros(2, np.int64)}
INITIAL = {"initial_parameters": ndarrays_to_parameters([ZEROS])}


class Decaying(new.FedAvgM):
    def configure_train(self, server_round, arrays, config, grid):
        config["lr"] = config.get("lr", 2.0) / 2
        return super().configure_train(server_round, arrays, config, grid)

    def start(self, grid, initial_arrays, num_rounds=3):
        grid.send_and_receive(self.configure_train(1, initial_arrays, ConfigRecord(), grid))


class Stopping(new.FedAvg):
    """Takes ``should_stop`` also with a Flower that lacks it."""

    def start(self, grid, initial_arrays, num_rounds=3, should_stop=lambda number, result: True):
        grid.send_and_receive([])


class Sending(new.FedAvg):
    def __init__(self, records, kind="train"):
        super().__init__()
        self.records = records
        self.kind = kind

    def configure_train(self, server_round, arrays, config, grid):
        for node in grid.get_node_ids():
            yield Message(RecordDict({"arrays": arrays, **self.records(node)}), node, self.kind)


class Wrapping(new.FedAvg):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner


class Plain(new.FedAvg):
    pass


class Mixed(new.FedProx, new.FedMedian):
    pass


class Looping(new.FedAvg):
    start = Decaying.start


class OwnManager(SimpleClientManager):
    pass


def with_main(main):
    app = ServerApp()
    app.main()(main)
    return app


def starting(strategy, arrays=NAMED):
    def main(grid, context):
        try:
            strategy.start(grid, arrays)
        except Exception:  # noqa: BLE001 - an app's own handler must not hide a rejection
            return

    return with_main(main)


def legacy(strategy, **others):
    return ServerApp(server_fn=lambda context: ServerAppComponents(strategy=strategy, **others))


def translated(app, model=None, is_secure=False, ask_client=None, **flags):
    global server
    server = app
    defaults = {"bucket": "b", "prefix": "p/", "rounds": 10, "method": "FedAvg"}
    wanted = SeriesTemplate(members=tuple("abcdefgh"), deadline_seconds=1, **defaults | flags)
    request = Request(
        series=wanted,
        given=frozenset(flags),
        model=model,
        is_secure=is_secure,
        ask_client=ask_client,
    )
    found = {}

    def take_over(run):
        series, rows = translate(run, request, Path())
        instructions = read_instructions(Path())
        for name in ("method", "parameters", "rounds", "sample", "min_clients", "has_evaluation"):
            found[name] = getattr(series, name)
        found["text"] = str(rows)
        found["lr"] = [config.get("lr") for config in instructions.train]
        found["sizes"] = [array.size for array in run.initial_weights().values()]

    project = FlowerApp(Path(), "__main__:server", "", {}, {}, {})
    return error_of(run_server, project, request.node_ids, take_over) or found


def error_of(function, *arguments):
    try:
        function(*arguments)
    except GradsShardingError as error:
        return {"error": str(error)}
    return None


def arrays_survive():
    arrays = {
        "scalar": np.array(3),
        "transposed": np.arange(6.0).reshape(2, 3).T,
        "empty": np.zeros((0, 2), np.float16),
        "mask": np.array([True, False]),
    }
    read_by_flower = {name: array.numpy() for name, array in to_record(arrays).items()}
    written_by_flower = ArrayRecord({name: Array(array) for name, array in arrays.items()})
    return repr(read_by_flower) == repr(from_record(written_by_flower)) == repr(arrays)


def replaced(strategy):
    return translated(starting(strategy), method="FedAvg")


def in_trial(strategy, arrays=NAMED, **flags):
    return translated(starting(strategy, arrays), ask_client=dict, **flags)


np.savez("model.npz", *(np.zeros(size) for size in range(1, 13)))
private = new.DifferentialPrivacyServerSideFixedClipping(new.FedAvg(), 1.0, 1.0, 8)
old_private = old.DifferentialPrivacyClientSideFixedClipping(old.FedAvg(), 1.0, 1.0, 8)
secagg = workflow.DefaultWorkflow(workflow.SecAggPlusWorkflow(3, 2))
queried = ClientApp()
queried.query()(lambda message, context: message)
cases = {
    "subclass": translated(starting(Decaying())),
    "replaced subclass": translated(starting(Decaying(server_momentum=0.5)), method="FedAvgM"),
    "subclass in init": translated(starting(Plain())),
    "subclass in trial": in_trial(Plain()),
    "stateful base": in_trial(Decaying()),
    "two bases": in_trial(Mixed()),
    "own loop": in_trial(Looping()),
    "wrapper": in_trial(Wrapping(new.FedMedian())),
    "4 TB of replies": in_trial(Plain(), ArrayRecord([np.zeros(500_000)]), sample=1_000_000),
    "adam": translated(starting(new.FedAdam())),
    "legacy adam": translated(legacy(old.FedAdam(**INITIAL))),
    "replaced adam": translated(starting(new.FedAdam(eta=0.3)), method="FedAdam"),
    "legacy bulyan": translated(legacy(old.Bulyan(**INITIAL))),
    "manager": translated(legacy(old.FedAvg(**INITIAL), client_manager=OwnManager())),
    "fractions": error_of(reply_weights, RecordDict({"a": ArrayRecord([ZEROS + 0.5])}), COUNTS),
    "counter": {"dtype": reply_weights(RecordDict({"a": NAMED}), COUNTS)["w"].dtype.name},
    "unknown": translated(starting(new.QFedAvg(0.1))),
    "trees": replaced(new.FedXgbBagging()),
    "privacy": replaced(private),
    "wrapped privacy": replaced(Wrapping(private)),
    "legacy privacy": translated(legacy(old_private), method="FedAvg"),
    "secagg": translated(with_main(lambda grid, context: secagg(grid, context))),
    "secagg mod": error_of(check_client, ClientApp(mods=[secaggplus_mod])),
    "query handler": error_of(check_client, queried),
    "own messages": translated(with_main(lambda grid, context: grid.send_and_receive([]))),
    "early stop": replaced(Stopping()),
    "no strategy": translated(with_main(lambda grid, context: None)),
    "crash": translated(with_main(lambda grid, context: 1 / 0)),
    "message type": replaced(Sending(lambda node: {}, "train.warm")),
    "site configs": replaced(Sending(lambda node: {"config": ConfigRecord({"node": node})})),
    "two records": replaced(Sending(lambda node: {"control": NAMED})),
    "other arrays": replaced(Sending(lambda node: {"arrays": ArrayRecord([ZEROS])})),
    "no training": translated(starting(new.FedAvg(fraction_train=0.0))),
    "no model": translated(legacy(old.FedAvg())),
    "given model": translated(legacy(old.FedAvg()), Path("model.npz")),
    "wrong model": translated(starting(new.FedAvg()), Path("model.npz")),
    "unnamed optimizer": translated(starting(new.FedYogi(), ArrayRecord([ZEROS]))),
    "unnamed custom": translated(legacy(old.FedAvg(**INITIAL)), method="mine.py"),
    "legacy defaults": translated(legacy(old.FedAdagrad(**INITIAL)), buffers=()),
    "legacy krum": translated(legacy(old.Krum(num_clients_to_keep=3, **INITIAL))),
    "no failures": translated(legacy(old.FedAvg(accept_failures=False, **INITIAL))),
    "bulyan": translated(starting(new.Bulyan(num_malicious_nodes=1))),
    "sample": translated(starting(new.FedAvg(0.4, 0.0, min_available_nodes=50))),
    "secure": translated(starting(new.FedAvg(0.4)), is_secure=True),
    "flags": translated(
        starting(new.FedTrimmedAvg(0.4)), rounds=7, sample=5, parameters={"beta": 0.1}
    ),
    "metric function": translated(starting(new.FedAvg(train_metrics_aggr_fn=lambda *_: None))),
    "two replied records": error_of(reply_weights, RecordDict({"a": NAMED, "b": NAMED}), {}),
    "no weight": error_of(
        reply_metrics, RecordDict({"m": MetricRecord()}), "train", read_instructions(Path())
    ),
    "process": {"arrays_survive": arrays_survive(), "has_ray": "ray" in sys.modules},
}
Path("cases.json").write_text(json.dumps(cases))
