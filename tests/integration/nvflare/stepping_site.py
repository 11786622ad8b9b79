"""A script for test_scripts.py: site-N takes N steps, and its update has the weight N.

Usage: ``python stepping_site.py numpy|torch``. Site 2 sends a difference, and site 3 no params.
"""

import importlib
import json
import sys
from pathlib import Path

from nvflare.client.tracking import SummaryWriter

import gradsharding.nvflare.client as flare

library = importlib.import_module(sys.argv[1])
flare.init()
site = flare.system_info()["site_name"]
number = int(site.removeprefix("site-"))
writer = SummaryWriter()
rounds = flare.receive().total_rounds  # scripts do this before their loop
tasks = []

while flare.is_running():
    model = flare.receive()
    weights = model.params["w"]
    assert type(weights).__module__ == library.__name__
    metrics = {"mean": weights.mean()}
    writer.add_scalar("mean", metrics["mean"])
    tasks.append([flare.get_task_name(), model.current_round, rounds])
    if flare.is_evaluate() or number == 3:
        flare.send(flare.FLModel(metrics=metrics))
        continue
    step = library.full(weights.shape, number * model.meta["step"], dtype=library.float64)
    weights += step  # in place, which must not move the model that a difference is added to
    flare.send(
        flare.FLModel(
            params={"w": step} if number == 2 else model.params,
            params_type="DIFF" if number == 2 else "FULL",
            metrics=metrics,
            meta={"NUM_STEPS_CURRENT_ROUND": number} if number == 2 else None,
        )
    )

assert flare.receive() is None
Path(f"{site}.json").write_text(json.dumps(tasks))
