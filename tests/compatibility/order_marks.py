"""The order of a model's tensors, as ``save_update``, ``init`` and a round each record it."""

from compatibility.replay_store import BUCKET, ReplayStore

NAMES = ["stem", "block.10", "block.2", "head"]
INITIAL_MODEL = "out/0/model.safetensors"
FIRST_MODEL = "out/1/model.safetensors"
SAVE = f"""
import sys
import numpy as np
from gradsharding.numpy import save_update
save_update({{name: np.ones(2, np.float32) for name in {NAMES}}}, sys.argv[1], num_examples=1)
"""


def init_arguments(model, store):
    options = ["--clients", "1", "--rounds", "1", "--endpoint", store.endpoint]
    return [
        "init",
        str(model),
        f"s3://{BUCKET}/out/",
        *options,
        "-o",
        str(model.with_suffix(".yaml")),
    ]


def record(release):
    """Save a file of ``save_update``, and the two models of a series that starts from it."""
    model = release.scratch / "ordered.safetensors"
    assert release.execute("-c", SAVE, model).returncode == 0
    with ReplayStore() as store:
        status, answer = release.run(init_arguments(model, store))
        assert status == 0, answer
        store.put("out/1/updates/site.safetensors", model.read_bytes())
        status, answer = release.run(["run", str(model.with_suffix(".yaml"))])
        assert status == 0, answer
        models = {key: store.get(key) for key in (INITIAL_MODEL, FIRST_MODEL)}
    return {model.name: model.read_bytes(), **models}
