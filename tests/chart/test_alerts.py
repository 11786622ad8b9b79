"""Evaluate the alerts about waiting work. ``PROMTOOL`` names the binary (default: on PATH)."""

import json
import os
import subprocess

import pytest
import yaml
from support.chart import CHART, render
from support.metrics import metrics_in, metrics_of_the_operator

pytestmark = pytest.mark.cluster

ALERT = "GradsShardingSeriesStalled"
GAUGE = "gradsharding_series_waiting_since_timestamp_seconds"
SILENCE_GAUGE = "gradsharding_series_blocked_by_silence"
LABELS = {"namespace": "system", "series_namespace": "team-a", "series": "digits"}


def promtool(*arguments):
    command = [os.environ.get("PROMTOOL", "promtool"), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)


def waiting_since(values, **changes):
    """Return the gauge as Prometheus stores it, with one value per minute from Unix time 0."""
    labels = LABELS | {"job": "averager", "pod": "first"} | changes
    selector = ",".join(f'{name}="{value}"' for name, value in labels.items())
    return {"series": f"{GAUGE}{{{selector}}}", "values": values}


def quiet(minute):
    return {"eval_time": f"{minute}m", "alertname": ALERT, "exp_alerts": []}


def firing(minute, duration):
    annotations = {
        "summary": f"AggregationSeries team-a/digits has produced no model for {duration}.",
        "description": "kubectl describe aggseries -n team-a digits shows the cause, and the "
        "awaited and expired members.",
    }
    alert = {"exp_labels": LABELS | {"severity": "warning"}, "exp_annotations": annotations}
    return quiet(minute) | {"exp_alerts": [alert]}


CASES = {
    "no-model": ([waiting_since("0x90")], [quiet(70), firing(71, "1h 11m 0s")]),
    "new-model": ([waiting_since("0x79 4800x20")], [firing(79, "1h 19m 0s"), quiet(80)]),
    "suspended-or-finished-in-time": ([waiting_since("0x60 stale")], [quiet(63), quiet(71)]),
    "suspended-while-firing": ([waiting_since("0x80 stale")], [firing(80, "1h 20m 0s"), quiet(86)]),
    "operator-restart": (
        [waiting_since("0x80 stale"), waiting_since("_x83 0x20", pod="second")],
        [firing(82, "1h 22m 0s"), firing(84, "1h 24m 0s"), firing(90, "1h 30m 0s")],
    ),
    "healthy-namesake": (
        [waiting_since("0x90"), waiting_since("0+60x90", series_namespace="team-b")],
        [firing(80, "1h 20m 0s")],
    ),
    "other-operator": ([waiting_since("0x90", namespace="other")], [quiet(80)]),
}


@pytest.fixture(scope="module")
def rule_file(tmp_path_factory):
    metrics = {"perSeries": True, "prometheusRule": {"enabled": True, "stalledSeconds": 3600}}
    rule = render({"metrics": metrics})["PrometheusRule", "averager", "system"]
    path = tmp_path_factory.mktemp("alerts") / "rules.yaml"
    path.write_text(yaml.safe_dump(rule["spec"]))
    return path


@pytest.mark.parametrize(("series", "expected"), CASES.values(), ids=CASES)
def test_alert_fires_only_for_a_stalled_series(rule_file, tmp_path, series, expected):
    check_alerts(rule_file, tmp_path, series, expected)


def check_alerts(rule_file, tmp_path, series, expected):
    test = {"interval": "1m", "input_series": series, "alert_rule_test": expected}
    path = tmp_path / "test.yaml"
    path.write_text(yaml.safe_dump({"rule_files": [str(rule_file)], "tests": [test]}))
    process = promtool("test", "rules", path)
    assert process.returncode == 0, process.stdout + process.stderr


def test_alert_fires_while_members_are_silent(rule_file, tmp_path):
    series = waiting_since("0x9 1x9 0x20")
    series["series"] = series["series"].replace(GAUGE, SILENCE_GAUGE)
    annotations = {
        "summary": "AggregationSeries team-a/digits has missed a deadline, and waits for silent sites.",
        "description": "kubectl describe aggseries -n team-a digits names the members. Check them "
        "and their route to the store.",
    }
    alert = {"exp_labels": LABELS | {"severity": "warning"}, "exp_annotations": annotations}
    expected = [
        {"eval_time": time, "alertname": "GradsShardingMembersSilent", "exp_alerts": alerts}
        for time, alerts in [("9m", []), ("10m", [alert]), ("25m", [])]
    ]
    check_alerts(rule_file, tmp_path, [series], expected)


def blocked(values, reason="StoreUnreachable", pod="first"):
    labels = f'job="averager",namespace="system",pod="{pod}",kind="series",reason="{reason}"'
    return {"series": f"gradsharding_blocked{{{labels}}}", "values": values}


BLOCKED_CASES = {
    "outage": ([blocked("0x9 1x29 0x20")], {26: False, 28: True, 40: True, 44: False}),
    "short-outage": ([blocked("1x9 0x30")], {15: False, 20: False}),
    "each-round-waits-for-a-node": ([blocked("0 0 0 1 " * 15)], {20: False, 59: False}),
    "unsteady-store": ([blocked("1 1 1 0 " * 15)], {20: True, 59: True}),
    "operator-restart": (
        [blocked("1x20 stale"), blocked("_x23 1x20", pod="second")],
        {22: True, 24: True, 30: True},
    ),
    "needs-no-repair": (
        [blocked("1x40", why) for why in ("MembersSilent", "AwaitingSample", "AwaitingSeries")],
        {40: False},
    ),
}


@pytest.mark.parametrize(("series", "fires_at"), BLOCKED_CASES.values(), ids=BLOCKED_CASES)
def test_default_alert_fires_only_for_lasting_blockers(tmp_path, series, fires_at):
    objects = render({"metrics": {"prometheusRule": {"enabled": True}}})
    rule_file = tmp_path / "rules.yaml"
    rule_file.write_text(yaml.safe_dump(objects["PrometheusRule", "averager", "system"]["spec"]))
    alert = {
        "exp_labels": {"severity": "warning", "kind": "series", "reason": "StoreUnreachable"},
        "exp_annotations": {
            "summary": "A GradsSharding series is blocked: StoreUnreachable",
            "description": "Find a round or series with kubectl get gradsharding -A; kubectl "
            "describe shows the cause and a fix. For the operator, see its log or /readyz.",
        },
    }
    expected = [
        {
            "eval_time": f"{minute}m",
            "alertname": "GradsShardingBlocked",
            "exp_alerts": [alert] if fires else [],
        }
        for minute, fires in fires_at.items()
    ]
    check_alerts(rule_file, tmp_path, series, expected)


@pytest.mark.parametrize("gauge", [GAUGE, SILENCE_GAUGE])
def test_alert_queries_an_existing_gauge(rule_file, gauge):
    assert gauge in metrics_in(rule_file.read_text()) & metrics_of_the_operator()


def test_dashboard_queries_are_valid(tmp_path):
    dashboard = (CHART / "files/dashboard.json").read_text().replace("$__rate_interval", "5m")
    rules = [
        {"record": f"panel_{panel['id']}_{target['refId']}", "expr": target["expr"]}
        for panel in json.loads(dashboard)["panels"]
        for target in panel.get("targets", ())
    ]
    path = tmp_path / "rules.yaml"
    path.write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    process = promtool("check", "rules", path)
    assert process.returncode == 0, process.stdout + process.stderr
