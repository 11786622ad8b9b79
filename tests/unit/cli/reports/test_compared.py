"""``plan --compare``: time and cost of other sizes, as a table and as JSON."""

import json

import pytest
from support.round_kit import spec, tensors, upload

from gradsharding._coordinator.planning.estimates.cost import ROUND_WAVES, SERIES_WAVES
from gradsharding._coordinator.platforms.aws_lambda.prices import RATES
from gradsharding._tools.plans.preview import preview
from gradsharding.cli.ui.summary import summary

LAMBDA = {
    "platform": "Lambda",
    "memoryMiB": 200,
    "maxConcurrency": 4,
    "lambda": {"functionName": "gradsharding-reducer"},
}


def put_updates(bucket, elements=3000):
    for i in range(3):
        upload(bucket, f"{i}.safetensors", tensors(i, elements))


def test_table_marks_cheapest_fastest_and_knee(bucket, command, round_file):
    put_updates(bucket)
    status, out, _ = command("plan", round_file(function=LAMBDA), "--compare")
    assert status == 0
    lines = out.splitlines()
    assert any(line.startswith("estimate ") and "--compare" in line for line in lines)
    marked = [line.split()[5:] for line in lines if line.endswith(("cheapest", "fastest", "knee"))]
    assert sorted(word.strip(",") for words in marked for word in words) == [
        "cheapest",
        "fastest",
        "knee",
    ]
    assert any(line.startswith(("The knee is", "128 MiB")) for line in lines)
    assert "AWS Lambda" in lines[-1]


def test_json_has_every_row(bucket, command, round_file):
    put_updates(bucket)
    status, out, _ = command("plan", round_file(function=LAMBDA), "--compare", "--json")
    (line,) = out.splitlines()
    found = json.loads(line)
    comparison = found["comparison"]
    assert status == 0
    assert set(comparison) == {"prices", "rows", "misfits", "why"}
    assert {row["memory_mib"] for row in comparison["rows"]} >= {128, 200, 10_240}
    assert sorted(mark for row in comparison["rows"] for mark in row["marks"]) == [
        "cheapest",
        "fastest",
        "knee",
    ]
    (own,) = [
        r
        for r in comparison["rows"]
        if (r["memory_mib"], r["shards"]) == (200, found["shards"]["total"])
    ]
    assert {**own, "marks": []} == {**found["estimate"], "marks": []}


def test_plan_says_what_a_higher_limit_would_gain(bucket, command, round_file):
    put_updates(bucket, elements=4_000_000)
    file = round_file(function=LAMBDA | {"maxConcurrency": 1})
    found = json.loads(command("plan", file, "--json")[1])
    (faster,) = found["higher_limits"]
    assert faster["max_concurrency"] == 16
    assert faster["seconds"] < found["estimate"]["seconds"]
    assert faster["usd"] > found["estimate"]["usd"]
    (line,) = [line for line in command("plan", file)[1].splitlines() if line.startswith("faster")]
    for figure in (f"{faster['seconds']:.1f} s", f"${faster['usd']:.6f}", "maxConcurrency: 16"):
        assert figure in line


def test_small_round_is_offered_no_higher_limit(bucket, command, round_file):
    put_updates(bucket)
    assert "higher_limits" not in command("plan", round_file(function=LAMBDA), "--json")[1]


def test_time_in_a_series_includes_the_next_rounds_opening_once(bucket):
    put_updates(bucket)
    clipped = {"method": "FedAvg", "clipping": {"maxNorm": 1.0}}
    wanted = spec(function=LAMBDA, aggregation=clipped, updates_content="Deltas")
    alone = preview(wanted, bucket, bucket)
    in_series = preview(wanted, bucket, bucket, advise=True, number=1)
    assert len(in_series["measured_first"]) == 1
    added = in_series["estimate"]["seconds"] - alone["estimate"]["seconds"]
    assert added == pytest.approx((SERIES_WAVES - ROUND_WAVES) * RATES.request_seconds, abs=0.011)
    assert in_series["estimate"]["seconds"] in {
        row["seconds"] for row in in_series["comparison"]["rows"]
    }


def test_no_estimate_without_compare_or_lambda(bucket, command, round_file):
    put_updates(bucket)
    _, out, _ = command("plan", round_file(), "--json")
    assert not {"estimate", "comparison"} & set(json.loads(out))


def test_knative_round_can_be_compared(bucket, command, round_file):
    put_updates(bucket)
    status, out, _ = command("plan", round_file(), "--compare")
    assert status == 0
    assert "knee" in out


def test_summary_shows_cost():
    result = {
        "succeeded": True, "reason": "Succeeded", "message": "done", "bytes_read": 0, "max_reducer_rss_bytes": 0, "seconds": 9.0,
        "updates": {"participants": 2, "found": 2, "rejected": [], "excluded": [], "surplus": []},
        "shards": {"total": 0}, "output": {"bytes": None},
    }  # fmt: skip
    cost = {"usd_x86_64": 0.00125, "usd_arm64": 0.001125, "gb_seconds": 61.25}
    rows = dict(summary(result, {"attempts": [], "cost": cost}, 256))
    assert rows["cost"] == "$0.001250 on x86 (arm $0.001125), 61.2 GB-s"
    assert "cost" not in dict(summary(result, {"attempts": []}, 256))


@pytest.mark.parametrize(("names", "records"), [(["a", "b"], 1), (None, 0)])
def test_estimate_of_a_series_includes_the_record_of_its_members(bucket, names, records):
    for name in "ab":
        upload(bucket, f"{name}.safetensors", tensors(0, 400))
    members = {"members": [{"name": name} for name in names]} if names else {}
    clipped = {"method": "FedAvg", "clipping": {"maxNorm": 1.0}}
    wanted = spec(function=LAMBDA, aggregation=clipped, updates_content="Deltas", **members)
    alone = preview(wanted, bucket, bucket)["estimate"]
    in_series = preview(wanted, bucket, bucket, number=1)["estimate"]
    shared_views = 1  # only a single round writes one
    assert in_series["puts"] - alone["puts"] == records - shared_views
