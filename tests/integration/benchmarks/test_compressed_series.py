"""Check the compression benchmark's byte counts on a small model, and its published result."""

import numpy as np
import pytest
import safetensors.numpy
from harness.results import MICRO_RESULTS, read_json
from reporting import pages
from suites.compression.main import publish
from suites.compression.series import measure

ELEMENTS = 1 << 20


class Halving:
    """Moves the model halfway to zero."""

    def train(self, model, update, client, number):
        weights = safetensors.numpy.load_file(model)["w"]
        safetensors.numpy.save_file({"w": weights / 2}, update, {"num_examples": "1"})

    def loss(self, model):
        return float(safetensors.numpy.load_file(model)["w"].mean())


@pytest.mark.server
@pytest.mark.soak
def test_bytes_exclude_the_first_download_and_the_reducers(tmp_path):
    initial = tmp_path / "initial.safetensors"
    safetensors.numpy.save_file({"w": np.ones(ELEMENTS, "f4")}, initial)
    points = measure("Int8", initial, Halving(), 2, 2, tmp_path)
    assert [point.loss for point in points] == pytest.approx([1, 0.5, 0.25])
    for number, point in enumerate(points):
        blocks = number * ELEMENTS // 256 * 260
        assert blocks <= point.uploaded <= 1.5 * blocks
        assert blocks <= point.downloaded <= 1.5 * blocks


@pytest.mark.parametrize(("setting", "saving"), [("Int8", 3.8), ("Int4", 7), ("Int1", 26)])
def test_published_run_supports_the_summary(setting, saving):
    runs = read_json(MICRO_RESULTS / "compressed_series.json")
    run = next(run for run in runs if setting in run["options"]["variants"])
    full, last = (run["results"]["curves"][name][-1] for name in ("F32", setting))
    for direction in ("uploaded", "downloaded"):
        assert full[direction] >= saving * last[direction]
    assert last["loss"] == pytest.approx(full["loss"], rel=0.01)


def test_run_of_some_variants_is_published_beside_the_others(tmp_path):
    file = tmp_path / "runs.json"
    old = read_json(MICRO_RESULTS / "compressed_series.json")[0]
    publish(old, file)
    for size in (100, 10):
        curves = {
            "F32": [{"loss": 1, "uploaded": 250, "downloaded": 250}],
            "Int1": [{"loss": 2, "uploaded": size, "downloaded": size}],
        }
        options = old["options"] | {"variants": list(curves)}
        publish(old | {"options": options, "results": {"curves": curves}}, file)
    assert read_json(file)[:-1] == [old]
    text = pages.render("micro/compressed_series.md", micro={"compressed_series": read_json(file)})
    assert "| Int1 | 0.0 | 0.0 | 25.00" in text
    assert text.count("| F32 |") == 1
