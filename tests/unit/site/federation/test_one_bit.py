"""Sites of a series with Int1."""

import numpy as np
import pytest
import safetensors.numpy
from support.stepped_series import initial_tensors, model_key, noise, update_key

from gradsharding.client import load
from gradsharding.numpy import save_update


@pytest.mark.parametrize("dtype", [np.float32, np.float16])
@pytest.mark.parametrize("kernels", ["auto", "numpy"])
def test_site_follows_the_model_without_a_residual(compressed, monkeypatch, dtype, kernels):
    monkeypatch.setenv("GRADSHARDING_KERNELS", kernels)
    series = compressed(compression="Int1")
    start = {"w": noise(0, 1).astype(dtype), "frozen": noise(9, 1).astype(dtype)}
    series.bucket.put(model_key(0), safetensors.numpy.save(start))
    series.publish()
    client = series.client()
    series.download(client)
    for number in (1, 2):
        model = safetensors.numpy.load_file(series.model)
        model["w"] += noise(number)
        sent = client.upload(model, num_examples=1)
        large = {name for name in series.state_files() if not name.endswith(".record")}
        assert large - {"spare"} == {"model.safetensors"}
        assert ("spare" in large) == (number == 2)
        patch = series.close(others=0)["patch"]
        assert series.download(client).bytes_received == patch["bytes"]
        assert max(sent.bytes, patch["bytes"]) < 2 * noise(0).nbytes / 25
    final = load(series.model)
    assert final["frozen"].tobytes() == start["frozen"].tobytes()
    step = noise(1) + noise(2)
    progress = np.vdot(final["w"] - start["w"], step) / np.vdot(step, step)
    assert progress == pytest.approx(1, abs=0.05)
    assert series.messages == []


@pytest.mark.parametrize("scale", [0.0, 0.01])
def test_saved_delta_equals_the_uploaded_one(compressed, tmp_path, scale):
    series = compressed(compression="Int1")
    client = series.client()
    series.download(client)
    trained = initial_tensors()
    trained["w"] += noise(1, scale)
    saved = tmp_path / "saved.safetensors"
    save_update(trained, saved, num_examples=1, as_delta=series.model, encoding="int1")
    client.upload(trained, num_examples=1)
    uploaded = tmp_path / "uploaded.safetensors"
    uploaded.write_bytes(series.bucket.get(update_key(1)))
    assert np.array_equal(load(saved)["w"], load(uploaded)["w"])
    assert load(saved)["w"].any() == bool(scale)
