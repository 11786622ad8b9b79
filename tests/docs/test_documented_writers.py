"""Check that the documented writers convert arrays to C order.

safetensors 0.8.0 writes the memory of a non-contiguous array without reordering it.
"""

import importlib.util
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def saved(monkeypatch):
    """Record the (array, metadata) passed to the libraries."""
    arrays = []

    def save(tensors, *_, metadata=None, **__):
        arrays.extend((array, metadata) for array in tensors.values())
        return b""

    monkeypatch.setattr(safetensors.numpy, "save", save)
    monkeypatch.setattr(safetensors.numpy, "save_file", save)
    monkeypatch.setattr(np, "save", lambda _, array: arrays.append((array, {"format": "pt"})))
    return arrays


def python_blocks(page, word):
    blocks = re.findall(
        r"^```python\n(.*?)^```", (ROOT / "docs" / page).read_text(), re.DOTALL | re.MULTILINE
    )
    return [block for block in blocks if word in block]


def check(saved, shapes):
    assert [array.shape for array, _ in saved] == shapes
    for array, metadata in saved:
        assert array.flags.c_contiguous
        assert array.dtype.isnative
        assert metadata["format"] == "pt"


def test_documented_client_writes_c_order(saved, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    made = {"ones": np.ones, "arange": np.arange}
    monkeypatch.setattr(
        np, "ones", lambda *args, **options: np.asfortranarray(made["ones"](*args, **options))
    )
    monkeypatch.setattr(
        np, "arange", lambda count, **options: made["arange"](2 * count, **options)[::2]
    )
    monkeypatch.setitem(
        sys.modules,
        "boto3",
        SimpleNamespace(client=lambda _: SimpleNamespace(upload_file=lambda *_, **__: None)),
    )
    names = {}
    for block in python_blocks("reference/updates.md", "upload_file"):
        exec(block, names)
    check(saved, [(3, 4), (3,), (15,)])


@pytest.fixture
def clients():
    """Load the sample's client program."""
    spec = importlib.util.spec_from_file_location("clients", ROOT / "crds/samples/clients.py")
    clients = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(clients)
    return clients


def test_sample_clients_report_missing_settings(clients, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    monkeypatch.setenv("S3_ACCESS_KEY", "")
    with pytest.raises(SystemExit, match="AWS_ACCESS_KEY_ID is not set"):
        clients.main()


def test_sample_clients_write_c_order(clients):
    values = np.arange(24.0).reshape(4, 6)
    tensors = {
        "F": np.asfortranarray(values),
        "strided": values[:, ::2],
        "big-endian": values.astype(">f4"),
    }
    body = clients.safetensors(tensors, 812)
    got = safetensors.numpy.load(body)
    for name, array in tensors.items():
        np.testing.assert_array_equal(got[name], array)
    assert b'"__metadata__": {"format": "pt", "num_examples": "812"}' in body[:100]
