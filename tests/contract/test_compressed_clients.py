"""Compressed series on SeaweedFS: the local runner, with Python clients and ``join``."""

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import safetensors.numpy
from support.real_series import NO_KEYS, POINTER, write

from gradsharding._tools.verification.verify import verify
from gradsharding.client import Federation, Store, load
from gradsharding.errors import StoreRefused

pytestmark = pytest.mark.timeout(180)

ROUNDS, CLIENTS = 3, 5
START = {
    "w": np.random.default_rng(0).standard_normal((300, 400), np.float32),
    "steps": np.array([7]),
}
STEP = np.random.default_rng(1).standard_normal((300, 400), np.float32) / 100
TRAINER = """
import os
import numpy as np, safetensors.numpy
model = safetensors.numpy.load_file(os.environ["GRADSHARDING_MODEL"])
model["w"] += np.random.default_rng(1).standard_normal((300, 400), np.float32) / 100
open(os.environ["GRADSHARDING_MODEL"], "wb").close()
safetensors.numpy.save_file(model, os.environ["GRADSHARDING_UPDATE"])
"""


def start(desk, compression, aggregation, clients):
    desk.bucket.put("digits/0.safetensors", safetensors.numpy.save(START))
    file = write(desk, ROUNDS, compression=compression)
    document = json.loads(file.read_text())
    template = document["spec"]["template"]
    template["updates"] |= {"minCount": clients, "maxCount": clients}
    template["aggregation"] = aggregation
    del template["output"]["statePrefix"]
    file.write_text(json.dumps(document))
    return str(file)


class WriteOnly(Store):
    """Credentials that may write updates, but not read them."""

    def ask(self, action, method, key, *arguments, **options):
        if method != "PUT":
            self._check(key)
        return super().ask(action, method, key, *arguments, **options)

    def head(self, key):
        self._check(key)
        return super().head(key)

    def _check(self, key):
        if "/updates/" in key:
            raise StoreRefused("denied", "AccessDenied")


def take_part(desk, client, kind):
    """Add STEP in every round. Returns the bytes of each download and of each upload."""
    store = kind(desk.store.endpoint, desk.name, desk.store.access_key, desk.store.secret_key)
    member = Federation(store, POINTER, client=client, state_dir=desk.folder / "state")
    path, received, sent = desk.folder / f"{client}.safetensors", [], []
    while True:
        now = member.wait(timeout_seconds=100, poll_seconds=0.05)
        received.append(member.download(path).bytes_received)
        assert path.read_bytes() == desk.bucket.get(now.model.key)
        if now.has_ended:
            return received, sent
        model = load(path)
        sent.append(member.upload({**model, "w": model["w"] + STEP}, num_examples=10).bytes_sent)


def check_result(desk, levels, residuals=2):
    """The total error is the outstanding residuals, each at most half a quantization step."""
    for number in range(1, ROUNDS + 1):
        assert verify(desk.bucket, desk.bucket, f"digits/{number}.safetensors").difference is None
    final = safetensors.numpy.load(desk.bucket.get(f"digits/{ROUNDS}.safetensors"))
    error = final["w"] - START["w"] - ROUNDS * STEP
    assert np.abs(error).max() < 0.65 * residuals * np.abs(STEP).max() / levels
    assert final["steps"].tolist() == [7]


@pytest.mark.soak  # tests/e2e has a real run of this feature.
@pytest.mark.parametrize(
    ("compression", "aggregation"),
    [
        ("Int8", {"method": "FedMedian", "weighting": "Uniform"}),
        pytest.param("Int4", {"method": "FedAvgM", "serverMomentum": 0}, marks=pytest.mark.soak),
        pytest.param("Int4", {"clipping": {"maxNorm": 100}}, marks=pytest.mark.soak),
        pytest.param(
            "Int8", {"method": "MultiKrum", "byzantine": 1, "keep": 1}, marks=pytest.mark.soak
        ),
    ],
)
def test_python_clients_transfer_only_patches_and_deltas(desk, compression, aggregation):
    file = start(desk, compression, aggregation, CLIENTS)
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [
            pool.submit(take_part, desk, f"client-{i}", WriteOnly if i % 2 else Store)
            for i in range(CLIENTS)
        ]
        status, _, err = desk.call("run", file)
        assert status == 0, err
    levels, ratio = {"Int8": (127, 3.8), "Int4": (7, 7)}[compression]
    for client in clients:
        (full, *patches), updates = client.result()
        assert len(patches) == len(updates) == ROUNDS
        assert max(*patches, *updates) < full / ratio
    # Krum selects another client in each round, and each keeps its own residual.
    check_result(desk, levels, 1 + (ROUNDS if "byzantine" in aggregation else 1))
    assert list((desk.folder / "state").iterdir()) == []


@pytest.mark.soak
def test_join_with_urls_and_with_credentials(desk):
    file, trainer = start(desk, "Int4", {}, 2), desk.folder / "train.py"
    trainer.write_text(TRAINER)
    status, _, err = desk.call("upload-urls", file, "a", "--dir", str(desk.folder))
    assert status == 0, err
    common = ("--exec", f"{sys.executable} {trainer}", "--num-examples", "10", "--poll", "0.1")
    joined = {
        "a": desk.start(
            "join", "--urls", str(desk.folder / "a.json"), "--dir", str(desk.folder / "a"), *common,
            **NO_KEYS,
        ),
        "b": desk.start(
            "join", f"s3://{desk.name}/{POINTER}", "--client", "b", "--dir", str(desk.folder / "b"),
            "--endpoint", desk.store.endpoint, *common,
        ),
    }  # fmt: skip
    status, _, err = desk.call("run", file)
    assert status == 0, err
    for name, process in joined.items():
        _, errors = process.communicate(timeout=60)
        assert process.returncode == 0, errors
        keys = [f"digits/{number}.safetensors.patch" for number in range(1, ROUNDS + 1)]
        received = sum(desk.bucket.stat(key).size for key in ["digits/0.safetensors", *keys])
        sent = ROUNDS * desk.bucket.stat(f"digits/1/updates/{name}.safetensors").size
        total = re.search(r"in total: downloaded (\S+) kB, uploaded (\S+) kB", errors)
        assert total.groups() == (f"{received / 1000:.1f}", f"{sent / 1000:.1f}")
        folder, final = desk.folder / name, desk.bucket.get(f"digits/{ROUNDS}.safetensors")
        assert (folder / "model" / "model.safetensors").read_bytes() == final
        assert list((folder / ".gradsharding-state").iterdir()) == []
    check_result(desk, 7)
