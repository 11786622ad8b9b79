"""Check the large-model benchmark's measurements and stand-ins, and run each part briefly."""

import os
import tempfile
from pathlib import Path

import numpy as np
import pytest
from baselines.large import trainer
from harness.backend import ROOT
from reporting import pages
from suites.large import main, usage
from suites.large.model import write_model

from gradsharding.client import load

MIB = 1 << 20
TINY = main.Setting(mib=8, largest_mib=16)


def test_disk_counts_links_once_and_open_deleted_files(tmp_path):
    (tmp_path / "model").mkdir()
    (tmp_path / "model/a").write_bytes(os.urandom(MIB))
    (tmp_path / "link").hardlink_to(tmp_path / "model/a")
    with tempfile.TemporaryFile(dir=tmp_path, buffering=0) as deleted:
        deleted.write(os.urandom(2 * MIB))
        assert round(usage.disk_bytes(tmp_path, os.getpid()) / MIB) == 3


def test_memory_excludes_mapped_files(tmp_path):
    status = tmp_path / "status"
    status.write_text("VmRSS:\t 70 kB\nRssAnon:\t 10 kB\nRssFile:\t 40 kB\nRssShmem:\t 20 kB\n")
    assert usage.anonymous_bytes(status) == 30 * 1024
    assert usage.anonymous_bytes(tmp_path / "ended") == 0
    assert usage.anonymous_bytes(Path("/proc/self/status")) > MIB


def test_trainer_changes_every_tensor_a_little(tmp_path, monkeypatch):
    model = tmp_path / "model.safetensors"
    update = tmp_path / "update.safetensors"
    write_model(model, 1)
    monkeypatch.setenv("GRADSHARDING_MODEL", str(model))
    monkeypatch.setenv("GRADSHARDING_UPDATE", str(update))
    monkeypatch.setenv("GRADSHARDING_ROUND", "1")
    trainer.main(0, tmp_path / "marker")
    before = load(model)
    after = load(update)
    assert sum(tensor.size for tensor in after.values()) == MIB // 2
    for name, tensor in before.items():
        assert not np.array_equal(after[name], tensor)
        np.testing.assert_allclose(after[name], tensor, rtol=3 / 128)


def test_guide_calculates_traffic_and_cites_the_measured_memory():
    results = {"mib": 1024, "anonymous_bytes": 99 * MIB}
    runs = [
        {"options": {"part": kind}, "results": {"series": kind, **results}} for kind in main.ROUNDS
    ]
    text = pages.render("_large_model_guide.md", micro={main.NAME: runs})
    assert "| 14 | 14 | 37 | 3.7 |" in text
    assert "| 140 | 280 | 560 | 56.0 |" in text
    assert "| 10 | 10 | 26 | 2.6 |" in text  # Int1: 36 bytes for 256 of 70 billion weights
    assert "at 99 MiB" in text


def test_part_that_exceeds_the_disk_is_rejected(launch, tmp_path):
    options = "--only=largest", f"--largest-mib={1 << 40}", f"--folder={tmp_path}"
    message, _ = launch("large_model", *options)
    assert "largest" in message
    assert str(tmp_path) in message


@pytest.mark.soak
@pytest.mark.server
@pytest.mark.parametrize("part", ["plain", "Int8", "secure", "largest"])
def test_series_is_measured(part, render_run, tmp_path):
    run = main.run(part, TINY, tmp_path)
    row = run["results"]
    assert row["disk_bytes"] >= row["mib"] * MIB
    assert f"| {row['anonymous_bytes'] / MIB:.0f} |" in render_run(main.NAME, run)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.soak
@pytest.mark.skipif(
    not all((ROOT / f".venv-{name}/ready").exists() for name in main.nvflare_client.ENVIRONMENTS),
    reason="run make nvflare torch",
)
def test_nvflare_client_is_measured(render_run, tmp_path):
    run = main.run("nvflare", TINY, tmp_path)
    peak = run["results"]["anonymous_bytes"]
    assert peak > TINY.mib * MIB
    assert f"{peak / MIB:,.0f} MiB" in render_run(main.NAME, run)
