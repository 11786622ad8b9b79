"""``plan`` and ``report`` show the bytes per client and the price of their downloads."""

import json
import re

import numpy as np
import pytest
from support.encoded_updates import encoded_update
from support.round_kit import OUTPUT, PREFIX
from support.series_kit import series

from gradsharding._coordinator.planning.estimates.cost import Work
from gradsharding._coordinator.planning.estimates.traffic import ClientBytes, recorded_bytes
from gradsharding._coordinator.platforms.aws_lambda.prices import (
    egress_usd,
    estimate,
    measured_cost,
)
from gradsharding._shared.documents.manifest import Manifest
from gradsharding.cli.reports.report_page import page

MODEL = {"w": np.ones(400 * 256, "f4")}
BASE = "digits/0.safetensors"
LAMBDA = {"platform": "Lambda", "memoryMiB": 256, "lambda": {"functionName": "reducer"}}
PATCHED = {
    "aggregation": {"base": {"key": BASE}},
    "updates_content": "Deltas",
    "output_patch": "Int4",
    "output_statePrefix": "state/",
}


def fill(bucket, prefix=PREFIX):
    bucket.put(BASE, encoded_update(MODEL, metadata={}))
    for number, encoding in enumerate(("int8", "int4", "int4")):
        bucket.put(f"{prefix}{number}.safetensors", encoded_update(MODEL, {"w": encoding}))


def stored(bucket, key):
    patch, model = bucket.stat(f"{key}.patch").size, bucket.stat(key).size
    upload = 400 * (260 + 132 + 132) // 3
    return {"upload": upload, "download": patch, "model": model, "is_patch": True}


def test_plan_and_report_match_the_stored_sizes(bucket, command, round_file, tmp_path):
    fill(bucket)
    file, html = round_file(**PATCHED), tmp_path / "report.html"
    planned = json.loads(command("plan", file, "--json")[1])
    assert planned["output"]["patch"] == f"{OUTPUT}.patch"
    assert command("run", file, "--no-wait")[0] == 0
    reported = json.loads(command("report", file, "--json")[1])
    assert planned["bytes_per_client"] == reported["bytes_per_client"] == stored(bucket, OUTPUT)
    texts = [command("plan", file)[1], command("report", file, "--html", str(html))[1]]
    for text in (*texts, html.read_text()):
        assert re.search(r"69\.9 kB up, 53\.\d kB down \(patch; the full model is 409\.", text)
        assert "egress" not in text


def test_estimate_prices_egress_outside_its_total(bucket, command, round_file):
    fill(bucket)
    for fields in (PATCHED, {"updates_content": "Deltas"}):
        file = round_file(**fields, function=LAMBDA)
        planned = json.loads(command("plan", file, "--json", "--compare")[1])
        usd = 3 * planned["bytes_per_client"]["download"] * 0.09e-9
        for row in (planned["estimate"], *planned["comparison"]["rows"]):
            assert row["usd_egress"] == pytest.approx(usd, abs=1e-8)
            assert row["usd"] == pytest.approx(row["usd_functions"] + row["usd_store"], abs=2e-8)
        out = command("plan", file, "--compare")[1]
        assert re.search(rf"^egress +\${usd:.6f} more", out, re.MULTILINE)
        assert f"Egress adds ${usd:.6f}" in out


def test_series_report_shows_each_round(bucket, command, tmp_path):
    file, html = tmp_path / "series.yaml", tmp_path / "report.html"
    for number in (1, 2):
        fill(bucket, f"digits/{number}/updates/")
    file.write_text(json.dumps(series(compression="Int4", rounds=2)))
    assert command("run", str(file))[0] == 0
    rounds = json.loads(command("report", str(file), "--json")[1])["rounds"]
    assert [row["bytes_per_client"] for row in rounds] == [
        stored(bucket, f"digits/{number}/model.safetensors") for number in (1, 2)
    ]
    out = command("report", str(file), "--html", str(html))[1]
    assert re.search(r"^2 +Succeeded .* 69\.9 kB +53\.\d kB$", out, re.MULTILINE)
    assert re.search(r"139\.7 kB up, 10\d\.\d kB down in total \(patches", out)
    assert "Download per client" in html.read_text()


def test_recorded_cost_prices_the_download():
    attempt = {"revision": 1, "shard": 0, "platform": "lambda", "outcome": "Done", "gets": 1}
    attempt |= {"memory_cap": "Lambda, 512 MB", "billed_ms": 1, "bytes_written": 0}
    updates = [{"key": f"{n}.safetensors"} for n in range(20)]
    manifest = {"attempts": [attempt], "participants": updates, "output": {"bytes": 537_000_000}}
    manifest["method"] = {"name": "FedAvg"}
    assert measured_cost(manifest)["usd_egress"] == pytest.approx(0.9666)
    cost = measured_cost(manifest | {"patch": {"bytes": 70_000_000}})
    assert cost["usd_egress"] == pytest.approx(egress_usd(20, 70_000_000)) == pytest.approx(0.126)
    assert "$0.126000 more" in page(
        Manifest(manifest | {"cost": cost, "committed": 1.0}), "bucket/key"
    )


def test_recorded_bytes_count_unchosen_updates_and_omit_copied_tensors():
    manifest = {"output": {"bytes": 1000}, "copied": {"bytes": 400}, "participants": [{}]}
    assert recorded_bytes(manifest | {"unchosen": [{"bytes": 100}]}) == ClientBytes(
        350, 1000, 1000, is_patch=False
    )
    for damage in ({"output": None}, {"output": {"bytes": "1"}}, {"participants": 3}):
        assert recorded_bytes(manifest | damage) is None


def test_encoded_updates_shorten_the_estimate_but_keep_its_requests():
    size = 500_000_000
    plain = estimate(Work(size, 100, 20, read_bytes=20 * size), 256, 4, 4)
    encoded = estimate(Work(size, 100, 20, read_bytes=5 * size, saved_bytes=15 * size), 256, 4, 4)
    assert plain.seconds / 4 < encoded.seconds < plain.seconds / 2
    assert (encoded.gets, encoded.puts) == (plain.gets, plain.puts)
