"""``plan`` recommends a function size on Lambda, and the round then gets what it was promised."""

import json
import re
import shlex
from dataclasses import replace

import pytest
import safetensors.numpy
from support.large_model import enlarge
from support.round_kit import PREFIX, spec
from support.secure_kit import SERIES_ID, identity_of
from support.series_kit import series as series_resource
from support.sized_series import tensors_of

from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.platforms.aws_lambda.prices import egress_usd
from gradsharding._tools.plans.preview import preview

MODEL = "digits/0.safetensors"
ON_LAMBDA = {"platform": "Lambda", "lambda": {"functionName": "gradsharding-reducer"}}
MEAN = {"method": "FedAvg", "weighting": "Uniform"}
MEMBERS = [f"site-{number}" for number in range(8)]


def series(function=ON_LAMBDA, aggregation=MEAN, **fields):
    template = {"function": dict(function), "aggregation": aggregation}
    members = [{"name": name} for name in MEMBERS]
    resource = series_resource(template=template, members=members, **fields)
    template = resource["spec"]["template"]
    template["updates"]["minCount"] = 5
    del template["updates"]["maxCount"]
    if "compression" not in fields:
        del template["output"]["statePrefix"]
    return resource


def put_model(bucket, key=MODEL, size=1 << 30):
    bucket.put(key, b"")
    enlarge(bucket, key, size)


def put_updates(bucket, names=MEMBERS):
    for name in names:
        put_model(bucket, f"digits/1/updates/{name}.safetensors")


def follow(change, resource):
    for path, value in change["fields"].items():
        *parents, field = path.split(".")
        section = resource
        for parent in parents:
            section = section[parent]
        section[field] = value


@pytest.fixture
def printed(bucket, wired, command, tmp_path):
    wired["tuning"] = DEFAULT  # S3's real part sizes, instead of the bucket's small ones

    def printed(resource, *options):
        file = tmp_path / "resource.yaml"
        file.write_text(json.dumps(resource))
        return command("plan", str(file), *options)[1]

    return printed


@pytest.fixture
def plan(printed):
    return lambda resource, *options: json.loads(printed(resource, "--json", *options))


@pytest.mark.parametrize(
    "method", [{}, {"method": "FedMedian"}, {"method": "Krum", "byzantine": 1}], ids=str
)
def test_advice_before_the_updates_holds_once_they_arrive(bucket, plan, method):
    put_model(bucket)
    resource = series(aggregation=MEAN | method)
    early = plan(resource)
    assert (early["succeeded"], early["reason"]) == (False, "QuorumNotMet")
    change = early["recommended"]
    assert change["updates"] == len(MEMBERS)

    put_updates(bucket, MEMBERS[:1])
    assert plan(resource)["recommended"]["fields"] == change["fields"]
    put_updates(bucket)
    before = plan(resource)["estimate"]
    follow(change, resource)
    after = plan(resource)

    assert "recommended" not in after
    assert after["shards"]["total"] == change["shards"]
    assert after["estimate"]["seconds"] < before["seconds"] / 2
    for figure in ("seconds", "usd"):
        assert change["current"][figure] == pytest.approx(before[figure], rel=0.02)
        assert change[figure] == pytest.approx(after["estimate"][figure], rel=0.02)


@pytest.mark.parametrize("compression", ["Int8", "Int4", "Int1"])
def test_compressed_series_is_given_more_memory(bucket, plan, compression):
    put_model(bucket)
    resource = series(compression=compression)
    change = plan(resource)["recommended"]
    assert 256 < change["memory_mib"] <= 1769
    follow(change, resource)
    assert "recommended" not in plan(resource)


def int1_series(memory_mib):
    return series(ON_LAMBDA | {"memoryMiB": memory_mib, "shards": 2}, compression="Int1")


def test_peak_includes_a_second_buffer_only_if_it_fits(bucket, plan, printed):
    put_model(bucket)
    small = plan(int1_series(256), "--estimate")["function"]
    large = plan(int1_series(1024), "--estimate")["function"]
    two_parts = 2 * sum(large["held_bytes"].values())
    assert small["predicted_peak_bytes"] < 256 << 20 < two_parts < large["predicted_peak_bytes"]
    assert "has_second_buffer" not in small
    assert "spare memory" in printed(int1_series(1024), "--estimate")


def test_plan_shows_the_disk_space_and_the_memory_that_avoids_it(bucket, plan, printed):
    put_model(bucket)
    function = plan(int1_series(128), "--estimate")["function"]
    disk_mib = function["disk_mib"]
    enough = function["memory_mib_without_files"]
    assert function["predicted_peak_bytes"] < 128 << 20
    assert disk_mib == pytest.approx(sum(function["held_bytes"].values()) / 2**20, abs=1)
    assert re.search(f"disk.* {disk_mib} MiB.* {enough} ", printed(int1_series(128), "--estimate"))
    assert "disk_mib" not in plan(int1_series(enough), "--estimate")["function"]


def test_estimate_counts_fewer_parts_if_sites_upload_to_aws(bucket):
    put_model(bucket, f"{PREFIX}a.safetensors", size=500 << 20)

    def puts(**store):
        wanted = spec(function=ON_LAMBDA, aggregation=MEAN, updates_minCount=1)
        wanted = replace(wanted, store=replace(wanted.store, **store))
        return preview(wanted, bucket, bucket)["estimate"]["puts"]

    on_aws = puts(endpoint=None)
    assert puts(endpoint="https://minio.example") == on_aws + 32 - 8
    assert puts(endpoint=None, public_endpoint="https://gateway.example") == on_aws + 32 - 8


def test_secure_series_gets_the_promised_time(bucket, plan):
    put_model(bucket)
    resource = series(secureAggregation={"id": SERIES_ID, "range": 8})
    for member in resource["spec"]["members"]:
        member["publicKey"] = identity_of(member["name"]).public_key
    change = plan(resource)["recommended"]
    follow(change, resource)
    after = plan(resource)
    assert "recommended" not in after
    assert after["estimate"]["seconds"] == pytest.approx(change["seconds"], rel=0.02)
    assert plan(resource, "--estimate")["estimate"] == after["estimate"]


def test_text_gives_the_gain_and_then_the_steps_in_order(bucket, plan, printed):
    put_model(bucket)
    change = plan(series())["recommended"]
    out = printed(series())
    wanted = [f"{change['seconds']:.1f} s", change["command"], *change["fields"]]
    positions = [out.index(text) for text in wanted]
    assert positions == sorted(positions)


def test_single_round_names_its_own_fields(bucket, plan):
    put_updates(bucket)
    template = json.dumps(series()["spec"]["template"]).replace("{round}", "1")
    resource = series() | {"kind": "AggregationRound", "spec": json.loads(template)}
    follow(plan(resource)["recommended"], resource)
    after = plan(resource)
    assert "recommended" not in after
    assert after["function"]["memory_mib"] == after["function"]["recommended_memory_mib"] > 256


def test_command_changes_only_the_memory_and_keeps_the_alias_region_and_profile(bucket, plan):
    put_model(bucket)
    target = {"functionName": "gradsharding-reducer:live", "region": "eu-west-3"}
    custom = {"file": "mine.py", "function": "aggregate", "sha256": "0" * 64}
    resource = series(ON_LAMBDA | {"lambda": target}, MEAN | {"method": "Custom", "custom": custom})
    change = plan(resource, "--profile", "research")["recommended"]
    update, wait, publish = change["command"].split(" && ")
    options = shlex.split(update.removeprefix("aws lambda update-function-configuration"))
    assert dict(zip(options[::2], options[1::2], strict=True)) == {
        "--function-name": "gradsharding-reducer",
        "--memory-size": str(change["memory_mib"]),
        "--region": "eu-west-3",
        "--profile": "research",
    }
    assert wait.startswith("aws lambda wait function-updated")
    assert "--name live" in publish


@pytest.mark.parametrize(
    ("function", "field"), [({"memoryMiB": 4096}, "maxConcurrency"), ({"shards": 4}, "memoryMiB")]
)
def test_large_function_and_fixed_shards_are_left_alone(bucket, plan, function, field):
    put_model(bucket)
    change = plan(series(ON_LAMBDA | function))["recommended"]
    assert list(change["fields"]) == [f"spec.template.function.{field}"]
    assert ("command" in change) == (field == "memoryMiB")


def test_memory_that_gains_little_is_not_worth_a_deployment(bucket, plan):
    put_model(bucket)
    put_updates(bucket)
    document = plan(series(ON_LAMBDA | {"memoryMiB": 360}))
    assert document["function"]["recommended_memory_mib"] > 360
    assert list(document["recommended"]["fields"]) == ["spec.template.function.maxConcurrency"]


@pytest.mark.parametrize("fields", [{}, {"compression": "Int1"}], ids=str)
def test_small_model_gets_no_advice(bucket, plan, fields):
    bucket.put(MODEL, safetensors.numpy.save(tensors_of("F32")))
    document = plan(series(**fields))
    assert document["reason"] == "QuorumNotMet"
    assert "recommended" not in document


def test_knative_gets_no_advice(bucket, printed):
    put_model(bucket)
    put_updates(bucket)
    out = printed(series({"platform": "Knative"}), "--json", "--compare")
    assert json.loads(out)["succeeded"]
    assert "recommended" not in out


@pytest.mark.parametrize("arrived", [0, 5])
def test_plan_only_warns_if_the_expected_updates_would_not_fit(bucket, plan, arrived):
    put_model(bucket)
    put_updates(bucket, MEMBERS[:arrived])
    resource = series(ON_LAMBDA | {"timeoutSeconds": 10})
    fitting = plan(resource)
    assert "timeoutSeconds" not in fitting["message"]

    resource["spec"]["members"] += [{"name": f"absent-{number}"} for number in range(100)]
    document = plan(resource)

    assert (document["succeeded"], document["reason"]) == (arrived > 0, fitting["reason"])
    assert "108 updates" in document["message"]
    assert "timeoutSeconds" in document["message"]
    assert "recommended" not in document


@pytest.mark.parametrize("arrived", [0, 1, 5])
def test_warning_about_the_expected_updates_is_printed(bucket, wired, command, tmp_path, arrived):
    """Krum needs five updates, so these counts give no plan, a partial one and a whole one."""
    wired["tuning"] = DEFAULT
    put_model(bucket)
    put_updates(bucket, MEMBERS[:arrived])
    resource = series(ON_LAMBDA | {"timeoutSeconds": 10}, MEAN | {"method": "Krum", "byzantine": 1})
    resource["spec"]["members"] += [{"name": f"absent-{number}"} for number in range(100)]
    file = tmp_path / "resource.yaml"
    file.write_text(json.dumps(resource))

    _, out, errors = command("plan", str(file))

    assert "With 108 updates" in " ".join((out + errors).split())


@pytest.mark.parametrize("arrived", [0, 1, 5])
@pytest.mark.parametrize("method", [{}, {"method": "Krum", "byzantine": 1}], ids=str)
def test_estimate_predicts_the_plan_of_all_updates(bucket, plan, method, arrived):
    put_model(bucket)
    put_updates(bucket, MEMBERS[:arrived])
    resource = series(aggregation=MEAN | method)
    early = plan(resource, "--estimate")
    put_updates(bucket)
    complete = plan(resource)

    assert early["expected_updates"] == len(MEMBERS)
    assert len(early["updates"]["participants"]) == arrived
    assert early["reason"] == ("Planned" if arrived == 5 else "NoQuorumYet")
    for figure in ("seconds", "usd", "usd_egress", "shards"):
        assert early["estimate"][figure] == pytest.approx(complete["estimate"][figure], rel=0.02)
    assert early.get("warnings") == complete.get("warnings")
    assert plan(resource, "--estimate") == complete


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"function": {"platform": "Knative"}},
        {"compression": "Int1"},
        {"lateUpdates": {"maxStaleness": 2}},
    ],
    ids=str,
)
def test_only_an_estimate_succeeds_without_updates(bucket, wired, command, tmp_path, fields):
    wired["tuning"] = DEFAULT
    bucket.put(MODEL, safetensors.numpy.save(tensors_of("F32")))
    file = tmp_path / "resource.yaml"
    file.write_text(json.dumps(series(**fields)))

    status, out, _ = command("plan", str(file))
    assert status == 3
    assert "--estimate" in out

    status, out, _ = command("plan", str(file), "--estimate", "--compare")
    assert status == 0
    assert "memory per function" in out
    assert "site disk" in out


def test_estimate_counts_only_the_sample(bucket, plan):
    put_model(bucket)
    document = plan(series(compression="Int8", sampling={"count": 6}), "--estimate")
    assert document["expected_updates"] == 6
    egress = egress_usd(6, document["site"]["download"])
    assert document["estimate"]["usd_egress"] == pytest.approx(egress)


def test_estimate_needs_a_model_or_an_update(plan):
    template = json.dumps(series()["spec"]["template"]).replace("{round}", "1")
    resource = series() | {"kind": "AggregationRound", "spec": json.loads(template)}
    document = plan(resource, "--estimate")
    assert (document["succeeded"], document["reason"]) == (False, "QuorumNotMet")
    assert "spec.updates.model" in document["message"]
