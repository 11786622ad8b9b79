"""Test the series CRD on a real API server. tests/unit/api runs the same cases on the parser."""

import json

import pytest
from crd.manifests import MEMBERS, SECURE, keyed, manifest, members
from crd.place import CRDS
from crd.rules import immutability_message
from crd.series_manifests import (
    CUSTOM,
    CUSTOM_SERIES,
    MASKED,
    SERIES,
    SERIES_ACCEPTED,
    SERIES_ALLOWED_CHANGES,
    SERIES_DEFAULTS,
    SERIES_REFUSED_CHANGES,
    SERIES_REJECTED,
)
from support.api_server import accepted, assert_rejected, condition, in_namespace, patch

from gradsharding.api.series import STAYS_DISCARDED, parse_series
from gradsharding.api.spec import parse_round

pytestmark = pytest.mark.cluster


def series_with(changes):
    return manifest(changes, SERIES)


@pytest.mark.parametrize("case", SERIES_ACCEPTED, ids=lambda case: case.id)
def test_server_accepts_and_agrees_with_parser(dry_run, case):
    document = series_with(case.changes)
    stored, submitted = parse_series(accepted(dry_run(document))), parse_series(document)
    last = max(submitted.first_round, submitted.last_round)  # a series may have no rounds
    for number in (submitted.first_round, last):
        assert stored.round(number, None) == submitted.round(number, None)
    assert (stored.pointer, stored.tries, stored.history) == (
        submitted.pointer,
        submitted.tries,
        submitted.history,
    )


@pytest.mark.parametrize("case", SERIES_REJECTED, ids=lambda case: case.id)
def test_server_rejects_invalid_series(dry_run, case):
    assert_rejected(dry_run(series_with(case.changes)), case)


def test_defaults(dry_run):
    spec = accepted(dry_run(SERIES))["spec"]
    assert {name: spec[name] for name in SERIES_DEFAULTS} == SERIES_DEFAULTS
    assert spec["template"]["function"]["platform"] == "Knative"


def test_server_accepts_sample():
    in_namespace("create", "--dry-run=server", "-f", str(CRDS / "samples" / "series.yaml"))


@pytest.fixture(scope="module")
def created(namespace):
    in_namespace("create", "-f", "-", document=series_with({"metadata.name": "changes"}))
    return "aggregationseries/changes"


@pytest.mark.parametrize("case", SERIES_REFUSED_CHANGES, ids=lambda case: case.id)
def test_output_fields_are_immutable(created, case):
    process = patch(created, manifest(case.changes, {}), "--dry-run=server", check=False)
    assert process.returncode, f"changed: {process.stdout}"
    assert immutability_message("aggregationseries") in process.stderr


def test_discarded_rounds_cannot_be_removed(namespace):
    series = series_with({"metadata.name": "discarding", "spec.discardedRounds": [2, 3]})
    in_namespace("create", "-f", "-", document=series)
    name = "aggregationseries/discarding"
    for remaining in ([3], [], None):
        change = {"spec": {"discardedRounds": remaining}}
        process = patch(name, change, "--dry-run=server", check=False)
        assert STAYS_DISCARDED in process.stderr
    patch(name, {"spec": {"discardedRounds": [5, 3, 2]}}, "--dry-run=server")


def test_other_fields_are_mutable(created):
    for case in SERIES_ALLOWED_CHANGES:
        assert "(no change)" not in patch(created, manifest(case.changes, {})).stdout


def test_members_cannot_be_unset(namespace):
    listed = series_with({"metadata.name": "listed"} | members("north"))
    in_namespace("create", "-f", "-", document=listed)
    process = patch("aggregationseries/listed", manifest({MEMBERS: None}, {}), check=False)
    assert process.returncode
    assert "members: []" in process.stderr
    patch("aggregationseries/listed", manifest(members(), {}))


def test_secure_series_keeps_its_id_while_its_roster_changes(namespace):
    in_namespace("create", "-f", "-", document=series_with({"metadata.name": "masked"} | MASKED))
    for changes in ({SECURE: None} | members("north"), {f"{SECURE}.id": "other"}):
        process = patch("aggregationseries/masked", manifest(changes, {}), check=False)
        assert f"{SECURE}.id" in process.stderr
        assert immutability_message("aggregationseries") in process.stderr
    roster = {MEMBERS: keyed(5, weight=2), f"{SECURE}.threshold": 5, f"{SECURE}.range": 2}
    assert "(no change)" not in patch("aggregationseries/masked", manifest(roster, {})).stdout


def test_custom_function_is_mutable(namespace):
    in_namespace(
        "create", "-f", "-", document=series_with({"metadata.name": "own"} | CUSTOM_SERIES)
    )
    edited = {"file": "v2.py", "sha256": "1b" * 32, "needs": ["round"], "parameters": {"rate": 0.1}}
    assert (
        "(no change)" not in patch("aggregationseries/own", manifest({CUSTOM: edited}, {})).stdout
    )


def test_server_keeps_the_function_of_a_generated_round(dry_run):
    series = parse_series(series_with(CUSTOM_SERIES | {f"{CUSTOM}.needs": ["round"]}))
    assert parse_round(accepted(dry_run(series.manifest(2, 1)))) == series.round(2, 1)


def test_server_keeps_the_roster_of_a_generated_round(dry_run):
    series = parse_series(series_with(MASKED))
    assert parse_round(accepted(dry_run(series.manifest(2, 1)))) == series.round(2, 1)


STATUS = {
    "observedGeneration": 1,
    "conditions": [condition("Succeeded", "Unknown", "Collecting")],
    "round": 7,
    "lastRound": 30,
    "try": 2,
    "delivered": "2/3",
    "lastSuccess": 5,
    "lastModelTime": "2026-11-01T00:05:00Z",
    "succeeded": 5,
    "skipped": 1,
    "metrics": {"loss": 0.25},
    "memberCoverage": {"loss": {"count": 2, "members": 3}},
    "expired": ["north", "007"],
    "awaited": [f"site-{number:058}" for number in range(1024)],
    "bestRounded": "0.25",
    "best": {
        "round": 5,
        "value": 0.25,
        "model": "digits/4/model.safetensors",
        "memberCoverage": {"count": 2, "members": 3},
    },
    "startTime": "2026-11-01T00:00:00Z",
    "completionTime": "2026-11-01T00:10:00Z",
}


def test_status_is_a_subresource_with_printer_columns(created):
    patch(created, {"status": STATUS})
    assert not in_namespace("get", created, "-o", "jsonpath={.status}").stdout
    patch(created, {"status": STATUS}, "--subresource=status")
    assert json.loads(in_namespace("get", created, "-o", "jsonpath={.status}").stdout) == STATUS
    headings, row = in_namespace("get", "aggseries", "changes").stdout.splitlines()
    assert " ".join(headings.split()) == "NAME ROUND OF LAST SUCCESS STATE DELIVERED BEST AGE"
    assert row.split()[:7] == ["changes", "7", "30", "5", "Collecting", "2/3", "0.25"]
