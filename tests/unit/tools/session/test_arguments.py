"""Invalid input is rejected before any connection is opened."""

import subprocess
import sys

import pytest
from support.round_kit import manifest
from support.series_kit import series

from gradsharding import sdk
from gradsharding.errors import ResourceError

ROUND, SERIES = manifest(), series()
CYCLE = {}
CYCLE["spec"] = CYCLE


def issue(target, clients=("a",), **options):
    return sdk.issue_urls(target, clients, **options)


FUNCTIONS = (
    sdk.run_round,
    sdk.run_series,
    sdk.plan_round,
    sdk.verify_round,
    sdk.check_store,
    issue,
)


@pytest.mark.parametrize("function", FUNCTIONS)
def test_invalid_resource(function, tmp_path):
    (tmp_path / "binary.yaml").write_bytes(b"\xff")
    for resource, error, pattern in (
        (None, sdk.UsageError, "path or a mapping, not null"),
        (tmp_path / "missing.yaml", ResourceError, "missing.yaml"),
        (tmp_path / "binary.yaml", ResourceError, "binary.yaml.*UTF-8"),
        ("a\0b", ResourceError, "valid path"),
        ("kind: AggregationRound\nspec: {}\n", ResourceError, "not its text"),
        ({}, ResourceError, "apiVersion"),
        (CYCLE, ResourceError, "nested"),
    ):
        with pytest.raises(error, match=pattern):
            function(resource)


@pytest.mark.parametrize(
    ("function", "resource", "options", "pattern"),
    [
        (sdk.run_round, SERIES, {}, "kind.*AggregationSeries"),
        (sdk.run_series, ROUND, {}, "kind.*AggregationRound"),
        (sdk.plan_round, manifest(updates_minCount=0), {}, "spec.updates.minCount"),
        (sdk.verify_round, ROUND, {"output_key": "model.txt"}, "^output_key.*model.txt"),
    ],
)
def test_resource_error_names_field(function, resource, options, pattern):
    with pytest.raises(ResourceError, match=pattern):
        function(resource, **options)


@pytest.mark.parametrize(
    ("function", "target", "options", "pattern"),
    [
        (sdk.run_round, ROUND, {"platform": "knative"}, "^platform.*'knative'"),
        (sdk.run_round, ROUND, {"progress": True}, "^progress.*true"),
        (sdk.run_series, SERIES, {"on_round": 1}, "^on_round.*1"),
        (sdk.run_series, SERIES, {"platform": None}, "^platform.*null"),
        (sdk.plan_round, ROUND, {"profile": 7}, "^profile.*7"),
        (sdk.check_store, "http://127.0.0.1:9000", {}, "requires bucket"),
        (sdk.check_store, ROUND, {"bucket": "other"}, "^bucket"),
        (sdk.check_store, ROUND, {"region": 1}, "^region.*1"),
        (issue, ROUND, {"clients": "alice"}, "^clients.*'alice'"),
        (issue, ROUND, {"clients": []}, "at least one"),
        (issue, ROUND, {"clients": ["a", ""]}, "name ''"),
        (issue, ROUND, {"clients": ["../a"]}, "name '../a'"),
        (issue, ROUND, {"clients": ["a", "b", "b"]}, "'b'.*twice"),
        (issue, ROUND, {"hours": 169}, "^hours.*169"),
        (issue, ROUND, {"hours": float("nan")}, "^hours.*nan"),
        (issue, ROUND, {"up_to": "6TiB"}, "^up_to 6TiB"),
        (issue, ROUND, {"up_to": -1}, "^up_to -1"),
        (issue, ROUND, {"directory": 3}, "^directory.*3"),
        (issue, ROUND, {"rounds": (1, 2)}, "^rounds.*series"),
        (issue, SERIES, {"rounds": (3, 4)}, "^rounds 3-4.*1-3"),
        (issue, SERIES, {"rounds": 2}, "^rounds.*pair"),
        (issue, SERIES, {"rounds": range(1, 3)}, "^rounds.*pair"),
        (issue, series(pointer=None), {}, "spec.pointer"),
        (issue, "s3://bucket/key", {}, "s3://bucket/key"),
    ],
)
def test_usage_error_names_argument(function, target, options, pattern):
    with pytest.raises(sdk.UsageError, match=pattern):
        function(target, **options)


def test_invalid_endpoint_is_not_quoted():
    with pytest.raises(sdk.UsageError, match=r"^endpoint") as raised:
        sdk.plan_round(ROUND, endpoint="http://user:hunter2@127.0.0.1")
    assert "hunter2" not in str(raised.value)


def test_import_loads_no_cli_packages():
    code = "import sys, gradsharding.sdk; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not {"typer", "rich", "gradsharding.cli", "kopf"} & set(done.stdout.split())
