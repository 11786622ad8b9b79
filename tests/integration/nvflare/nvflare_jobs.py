"""Jobs with faulty clients. Run by test_nvflare.py in NVFlare's environment.

Usage: ``python nvflare_jobs.py BUCKET trained|continued``. The workspace goes into the current folder.
"""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
from initial_model import InitialModel
from nvflare.apis.fl_context import FLContext
from nvflare.app_common.abstract.fl_model import FLModel
from nvflare.app_common.app_constant import AppConstants
from nvflare.job_config.api import FedJob
from nvflare.job_config.script_runner import FrameworkType, ScriptRunner

from gradsharding._site.framework_servers.rounds import COMMAND, Rounds
from gradsharding.errors import RoundFailed
from gradsharding.nvflare import Place, StoreFedAvg, StoreFilter
from gradsharding.nvflare.server import RoundAggregator

PLACE = Place(os.environ["AWS_ENDPOINT_URL"], sys.argv[1])


def simulate(name, clients, persistor=None, **options):
    """Run a job in a workspace named after it."""
    job = FedJob(name=name, min_clients=clients)
    if persistor is not None:
        job.to_server(persistor, id="persistor")
    job.to_server(StoreFedAvg(place=PLACE, folder=name, num_clients=clients, **options))
    train = str(Path(__file__).with_name("train.py"))
    job.to_clients(ScriptRunner(train, framework=FrameworkType.NUMPY))
    job.to_clients(StoreFilter(PLACE))
    job.simulator_run(name, n_clients=clients)


def without_a_simulator():
    """Log the errors of misconfigured jobs, and run a round whose results all arrived too late."""
    unfiltered = FLModel(params={"bias": np.zeros(3)}, meta={"client_name": "site-9"})
    aggregator = RoundAggregator(SimpleNamespace(run=print, model="made of updates"), FLContext())
    aggregator.accept_model(unfiltered)
    assert aggregator.aggregate_model().params == {}
    for options in ({"model": {}}, {"aggregation_weights": {"site-9": 2}}):
        controller = StoreFedAvg(place=PLACE, folder="none", **options)
        controller.panic = print
        controller.run()


def without_any_result():
    rounds = Rounds("nvflare", PLACE, "mute", None, {}, {}, 1, COMMAND)
    rounds.begin({"bias": np.zeros(3)})
    context = FLContext()
    context.set_prop(AppConstants.CURRENT_ROUND, 0, sticky=False)
    try:
        RoundAggregator(rounds, context).aggregate_model()
    except RoundFailed as error:
        sys.stdout.write(f"without any result: {error.reason}\n")


if __name__ == "__main__":
    if sys.argv[2] == "trained":
        without_a_simulator()
        without_any_result()
        simulate("trained", 3, InitialModel(), num_rounds=9, stop_cond="round >= 3")
    else:
        begun = {"initial_model": "begun.safetensors", "start_round": 7}
        simulate("continued", 2, min_updates=2, train_timeout=60, **begun)
