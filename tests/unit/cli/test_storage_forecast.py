"""What ``plan`` and trials say about the bytes that stay in the store."""

import json

import numpy as np
import pytest
import safetensors.numpy
from support.round_kit import upload
from support.series_kit import series

from gradsharding._tools.plans.storage import RoundBytes, series_storage, stored_sizes
from gradsharding._tools.trials.trial import space_warning
from gradsharding.api.series import parse_series

MODEL = {"w": np.zeros(250_000, "f4")}
SIZES = RoundBytes(update=100, output=10, model=1)


def planned(bucket, command, tmp_path, resource):
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(resource))
    bucket.put("digits/0.safetensors", safetensors.numpy.save(MODEL))
    text = " ".join(command("plan", str(file))[1].split())
    return json.loads(command("plan", str(file), "--json")[1])["storage"], text


def test_series_is_forecast_before_its_first_update(bucket, command, tmp_path):
    storage, text = planned(bucket, command, tmp_path, series(rounds=1000))
    assert storage["round_bytes"] == 6_000_000  # three updates, the model and FedAdam's two vectors
    assert storage["series_bytes"] == 6_001_000_000
    assert storage["usd_per_month"] == pytest.approx(0.1285, abs=1e-4)
    assert "6.0 GB left after 1000 rounds, about $0.13 a month" in text.replace("1,000", "1000")


def test_tiny_price_is_not_shown_as_zero(bucket, command, tmp_path):
    _, text = planned(bucket, command, tmp_path, series(rounds=2))
    assert "13.0 MB left after 2 rounds, under $0.01 a month" in text


def test_unknown_number_of_sites_gives_no_total(bucket, command, tmp_path):
    resource = series()
    del resource["spec"]["template"]["updates"]["maxCount"]
    storage, text = planned(bucket, command, tmp_path, resource)
    assert storage == {"update_bytes": 1_000_000, "output_bytes": 3_000_000}
    assert "a month" not in text
    assert space_warning(parse_series(resource), SIZES, done=0, free=0) is None


def test_single_round_has_no_total_of_a_series(bucket, command, round_file):
    for name in "abc":
        upload(bucket, f"{name}.safetensors", MODEL)
    storage = json.loads(command("plan", round_file(), "--json")[1])["storage"]
    assert storage["round_bytes"] == pytest.approx(4_000_000, rel=0.01)
    assert "series_bytes" not in storage


@pytest.mark.parametrize(("name", "size"), [("config.json", 2), ("notes.txt", 0)])
def test_config_folder_counts_but_never_stops_the_forecast(bucket, name, size):
    resource = series()
    resource["spec"]["template"]["output"]["configFrom"] = "config/"
    spec = parse_series(resource)
    bucket.put("digits/0.safetensors", safetensors.numpy.save(MODEL))
    bucket.put(f"config/{name}", b"{}")
    sizes = stored_sizes(spec, spec.round(spec.first_round, None), bucket)
    assert sizes.model == 1_000_000 + size


def test_late_updates_stay_longer():
    members = [{"name": name} for name in "abc"]
    late = {"members": members, "lateUpdates": {"maxStaleness": 2}}
    resource = series(rounds=10, retention={"updates": 1}, **late)
    del resource["spec"]["template"]["updates"]["maxCount"]
    spec = parse_series(resource)
    assert series_storage(spec, SIZES)["series_bytes"] == 3 * 300 + 10 * 10 + 1


@pytest.mark.parametrize(
    ("fields", "done", "needed"),
    [({}, 0, 3100), ({}, 8, 620), ({"retention": {"updates": 1}}, 0, 710)],
)
def test_trial_needs_space_only_for_its_remaining_rounds(fields, done, needed):
    spec = parse_series(series(rounds=10, **fields))
    assert space_warning(spec, SIZES, done, free=needed) is None
    assert "--keep-updates" in space_warning(spec, SIZES, done, free=needed - 1)
