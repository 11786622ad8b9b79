"""Test ``gradsharding.torch`` in a separate PyTorch environment.

``make torch`` creates the environment (several gigabytes) and runs these tests. Without it they are
skipped.
"""

import asyncio
import json
import os
import re
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.address_check import guarded_path
from support.environment import callers_proxy
from support.inline_platform import InlinePlatform
from support.round_kit import spec

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding.client import Store, download, upload

ROOT = Path(__file__).parents[4]
PYTHON = ROOT / ".venv-torch/bin/python"
pytestmark = [
    pytest.mark.framework,
    pytest.mark.skipif(
        not (ROOT / ".venv-torch/ready").exists(), reason="no PyTorch here: make torch"
    ),
    pytest.mark.timeout(900),
]


def run(*arguments, cwd=None, **environment):
    paths = guarded_path(ROOT / "operator", ROOT / "reducer_image")
    done = subprocess.run(
        [str(PYTHON), *arguments],
        capture_output=True,
        text=True,
        timeout=880,
        cwd=cwd,
        env={**os.environ, "PYTHONPATH": paths, **environment},
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def average(bucket, prefix, output):
    wanted = spec(updates_bucket=bucket.name, updates_prefix=prefix, output=output)
    round_ = Round(wanted, "uid", bucket, bucket, RoundOptions(started=time.time(), wait=False))
    return asyncio.run(RoundDriver(round_, InlinePlatform(bucket.origin)).run())


@pytest.mark.parametrize("name", ["torch_cases.py", "library_cases.py", "sharded_cases.py"])
def test_all_cases(name, tmp_path):
    program = Path(__file__).with_name(name)
    ran = json.loads(run(str(program), str(tmp_path), HF_HUB_OFFLINE="1"))
    assert ran == re.findall(r"^def (case_\w+)", program.read_text(), re.MULTILINE)


ON_WINDOWS = """
import runpy, sys, torch
runpy.run_path(sys.argv[1])["simulate"]("win32")
from gradsharding.torch import load_aggregate, save_update
model = torch.nn.Linear(1, 1, bias=False)
path = save_update({"weight": torch.ones(1, 1)}, "m.safetensors", num_examples=1)
load_aggregate(model, path)
save_update({"weight": model.weight * 3}, path, num_examples=1, as_delta=path)
load_aggregate(model, path, as_delta=True)
print(model.weight.item())
"""


def test_windows_replaces_file_after_reading_it(tmp_path):
    simulation = ROOT / "tests/support/other_systems.py"
    assert float(run("-c", ON_WINDOWS, str(simulation), cwd=tmp_path)) == 3


def documented(page, name):
    """Return the code block that follows a marker on a page."""
    block = (ROOT / page).read_text().partition(f"<!-- {name} -->")[2]
    return re.search(r"```python\n(.*?)```", block, re.DOTALL)[1]


def of_store(seaweedfs):
    return {
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
        "AWS_ENDPOINT_URL": seaweedfs.endpoint,
    }


def test_documented_pytorch_client(seaweedfs, tmp_path):
    bucket = seaweedfs.create_bucket("federation")
    program = tmp_path / "client.py"
    program.write_text(documented("docs/guides/clients.md", "PyTorch client"))
    model = {"weight": np.zeros((2, 8), np.float32), "bias": np.zeros(2, np.float32)}
    bucket.put("demo/6/model.safetensors", safetensors.numpy.save(model))
    bucket.put(
        "demo/6/model.safetensors.manifest.json",
        json.dumps({"output": {"etag": "of another"}, "parts": []}).encode(),
    )
    run(str(program), TMPDIR=str(tmp_path), **of_store(seaweedfs))
    (accepted,) = Collector(bucket, "demo/7/updates/", "NumExamples").collect().accepted
    assert accepted.update.num_examples == 256
    trained = safetensors.numpy.load(bucket.get(accepted.update.key))
    assert {name: one.shape for name, one in trained.items()} == {"weight": (2, 8), "bias": (2,)}
    assert trained["weight"].any()


def test_transformers_checkpoint_round_trip(seaweedfs, tmp_path):
    """Inputs and output have several files. The config comes from the first client."""
    bucket = seaweedfs.create_bucket("transformers")
    program = str(Path(__file__).with_name("transformers_model.py"))
    run(program, "save", str(tmp_path), HF_HUB_OFFLINE="1")
    store = Store(seaweedfs.endpoint, bucket.name, seaweedfs.access_key, seaweedfs.secret_key)
    for client, examples in (("a", 1), ("b", 3)):
        upload(tmp_path / client, store, f"updates/{client}", num_examples=examples)
    bucket.put("base/config.json", (tmp_path / "a/config.json").read_bytes())
    key = "mean/model.safetensors.index.json"
    output = {"bucket": bucket.name, "key": key, "split": "AsUpdates", "configFrom": "base/"}
    assert average(bucket, "updates/", output).succeeded
    download(store, key, tmp_path / "mean")
    saved = {file.name for file in (tmp_path / "a").glob("model*")}
    assert len(saved) > 3
    assert {file.name for file in (tmp_path / "mean").iterdir()} == saved | {"config.json"}
    assert "tensors" in run(program, "load", str(tmp_path), HF_HUB_OFFLINE="1")


@pytest.mark.soak  # library_cases.py and tests/models/test_gpt2.py cover adapters.
def test_documented_peft_client(seaweedfs, tmp_path):
    """Two clients train adapters of a Hub model, and PEFT loads their mean."""
    bucket, clients = seaweedfs.create_bucket("federation"), ("client-17", "client-18")
    program = documented("docs/guides/clients.md", "PEFT client")
    last = 'model.save_pretrained("adapter")\n'
    for client in clients:
        (tmp_path / "client.py").write_text(program.replace(clients[0], client) + last)
        with callers_proxy():
            run(str(tmp_path / "client.py"), cwd=tmp_path, **of_store(seaweedfs))
    config = (tmp_path / "adapter/adapter_config.json").read_bytes()
    bucket.put("models/adapter/adapter_config.json", config)
    key = "notes/7/adapter_model.safetensors"
    output = {"bucket": bucket.name, "key": key, "configFrom": "models/adapter/"}
    assert average(bucket, "notes/7/updates/", output).succeeded
    (tmp_path / "mean").mkdir()
    store = Store(seaweedfs.endpoint, bucket.name, seaweedfs.access_key, seaweedfs.secret_key)
    download(store, key, tmp_path / "mean")
    with callers_proxy():
        run(str(Path(__file__).with_name("adapter_model.py")), *clients, cwd=tmp_path)


@pytest.mark.soak
def test_digits_example(tmp_path):
    """Two series of two rounds with ten clients, on a separate store."""
    program = ROOT / "examples/digits_torch/compare.py"
    done = subprocess.run(
        [ROOT / ".venv/bin/python", program, "--rounds", "2", "--out", tmp_path],
        capture_output=True,
        text=True,
        timeout=880,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    curves = json.loads((tmp_path / "accuracy.json").read_text())
    assert {name: len(curve) for name, curve in curves.items()} == {"FedAvg": 3, "FedAdam": 3}
    assert curves["FedAvg"][0] == curves["FedAdam"][0], "both start from the same model"
    assert curves["FedAvg"][1:] != curves["FedAdam"][1:]
    assert (tmp_path / "accuracy.png").stat().st_size > 5_000
