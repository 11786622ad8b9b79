"""Run the Kubernetes commands in the README of the gradients example.

It needs the environment that ``make torch`` installs, so it runs only with E2E_LONG=1.
"""

import os
import sys
from pathlib import Path

import pytest
from support.address_check import guarded_path
from support.e2e.namespace import Namespace
from support.environment import callers_proxy
from support.gradients_example import copy_example, readme_block
from support.tutorials import ROOT, run_script

TORCH = ROOT / ".venv-torch"

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.on_demand,
    pytest.mark.skipif(not (TORCH / "ready").exists(), reason="no PyTorch here: make torch"),
    pytest.mark.timeout(900),
]


@pytest.fixture
def place(api, store, start_operator):
    made = Namespace(api, store.keys, "gradients")
    made.kubectl("delete", "secret", "store-credentials")  # the README creates its own
    operator = start_operator(made)
    yield made
    operator.stop()
    made.remove()


def test_mean_matches_the_gradient_of_the_combined_batch(federation, place, store, tmp_path):
    changes = [
        ("http://minio.storage.svc.cluster.local:9000", store.endpoint),
        ("federation", federation.name),
        ("team-a", place.name),
    ]
    copy_example(tmp_path, changes)
    variables = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": guarded_path(*TORCH.glob("lib/python*/site-packages")),
        "AWS_ENDPOINT_URL": store.endpoint,
        "AWS_ACCESS_KEY_ID": store.keys[0],
        "AWS_SECRET_ACCESS_KEY": store.keys[1],
    }

    with callers_proxy():
        output = run_script(readme_block("bash", changes), tmp_path, os.environ | variables)

    assert readme_block("text") in output
    assert place.round("gradients")["status"]["shards"]["succeeded"] == 4
