"""Test the round CRD on a real API server. tests/unit/api runs the same cases on the parser."""

import json

import pytest
from crd.manifests import (
    ACCEPTED,
    ALLOWED_CHANGES,
    CUSTOM,
    DEFAULTS,
    MINIMAL,
    PARAMETERS,
    REFUSED_CHANGES,
    REJECTED,
    Bad,
    custom,
    manifest,
)
from crd.place import CRDS
from crd.rules import immutability_message
from support.api_server import accepted, assert_rejected, condition, in_namespace, patch

from gradsharding.api.spec import parse_round

pytestmark = pytest.mark.cluster

BASE = manifest({"metadata.name": "changes", "spec.activeDeadlineSeconds": 3600})


@pytest.mark.parametrize("case", ACCEPTED, ids=lambda case: case.id)
def test_server_accepts_and_agrees_with_parser(dry_run, case):
    document = manifest(case.changes)
    stored = accepted(dry_run(document))
    assert parse_round(stored) == parse_round(document)


@pytest.mark.parametrize("case", REJECTED, ids=lambda case: case.id)
def test_server_rejects_invalid_round(dry_run, case):
    assert_rejected(dry_run(manifest(case.changes)), case)


def test_defaults(dry_run):
    spec = accepted(dry_run(MINIMAL))["spec"]
    for section, values in DEFAULTS.items():
        given = MINIMAL["spec"].get(section, {})
        assert spec[section] == (given | values if isinstance(values, dict) else values)
    assert spec.keys() == MINIMAL["spec"].keys() | DEFAULTS.keys()


@pytest.mark.parametrize(
    "sample",
    ["round.yaml", *sorted(f"methods/{f.name}" for f in (CRDS / "samples/methods").glob("*.yaml"))],
)
def test_server_accepts_sample(sample):
    in_namespace("create", "--dry-run=server", "-f", str(CRDS / "samples" / sample))


@pytest.fixture(scope="module")
def created(namespace):
    in_namespace("create", "-f", "-", document=BASE)
    return "aggregationround/changes"


@pytest.mark.parametrize("case", REFUSED_CHANGES, ids=lambda case: case.id)
def test_spec_is_immutable(created, case):
    process = patch(created, manifest(case.changes, {}), "--dry-run=server", check=False)
    assert process.returncode, f"changed: {process.stdout}"
    assert "spec: Invalid value" in process.stderr
    assert immutability_message("aggregationrounds") in process.stderr


def test_suspend_and_members_are_mutable(created):
    for case in ALLOWED_CHANGES:
        assert "(no change)" not in patch(created, manifest(case.changes, {})).stdout


def test_parameters_of_a_custom_function_are_immutable(namespace):
    """They have no type in the schema, so the rule's comparison could fail or overlook them."""
    document = manifest({"metadata.name": "custom"} | custom(parameters=PARAMETERS))
    in_namespace("create", "-f", "-", document=document)
    name = "aggregationround/custom"
    patch(name, {"spec": {"suspend": True}})
    for change in ({"rate": 0.25}, {"rate": None}, {"rate": None, "renamed": 0.5}):
        process = patch(name, manifest({f"{CUSTOM}.parameters": change}, {}), check=False)
        assert immutability_message("aggregationrounds") in process.stderr, change


def test_server_rejects_unknown_need(dry_run):
    """It is not among the shared cases, because the parser writes the path as ``needs.0``."""
    case = Bad("unknown-need", custom(needs=["deltas"]), f"{CUSTOM}.needs[0]", "deltas")
    assert_rejected(dry_run(manifest(case.changes)), case)


def test_reapplying_same_manifest_changes_nothing(created):
    """Server-side defaults and explicit nulls do not count as changes."""
    before = in_namespace("get", created, "-o", "jsonpath={.metadata.generation}").stdout
    in_namespace(
        "replace",
        "-f",
        "-",
        document=manifest({"spec.function": None, "spec.updates.maxCount": None}, BASE),
    )
    assert in_namespace("get", created, "-o", "jsonpath={.metadata.generation}").stdout == before


STATUS = {
    "observedGeneration": 1,
    "conditions": [
        condition("Collected", "True", "QuorumReached"),
        condition("Succeeded", "Unknown", "Reducing"),
    ],
    "updates": {
        "found": 12,
        "accepted": 11,
        "rejected": 1,
        "excluded": 1,
        "participants": 10,
        "awaited": ["north", "007"],
        "firstRejection": "'east.npy': 'east' is not in spec.members",
        "rejections": [{"key": "north.safetensors", "etag": "abc-2", "cause": "it is empty"}],
    },
    "memberCoverage": {"loss": {"count": 10, "members": 13}},
    "shards": {"total": 8, "active": 3, "succeeded": 5, "retried": 1, "progress": "5/8"},
    "function": {"memoryMiB": 128, "peakMemoryMiB": 106},
    "plan": {"revision": 1, "sha256": "0" * 64},
    "output": {
        "bytes": 5_370_000_000,
        "size": "5.4 GB",
        "etag": "abc-32",
        "manifest": "digits/7/model.safetensors.manifest.json",
    },
    "startTime": "2026-11-01T00:00:00Z",
    "completionTime": "2026-11-01T00:10:00Z",
}


def test_status_is_a_subresource_with_printer_columns(created):
    patch(created, {"status": STATUS})
    assert not in_namespace("get", created, "-o", "jsonpath={.status}").stdout
    patch(created, {"status": STATUS}, "--subresource=status")
    assert json.loads(in_namespace("get", created, "-o", "jsonpath={.status}").stdout) == STATUS

    headings, row = (
        line.split() for line in in_namespace("get", "agground", "changes").stdout.splitlines()
    )
    assert headings == ["NAME", "SUCCEEDED", "REASON", "UPDATES", "SHARDS", "AGE"]
    assert row[:5] == ["changes", "Unknown", "Reducing", "11", "5/8"]
    wide = in_namespace("get", "gradsharding", "-o", "wide").stdout.splitlines()
    assert wide[0].split()[5:7] == ["PLATFORM", "OUTPUT"]
    assert wide[1].split()[5:7] == ["Knative", "digits/7/model.safetensors"]


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        (
            [condition("Succeeded", "True", "Done"), condition("Succeeded", "False", "Done")],
            "Duplicate value",
        ),
        ([condition("Succeeded", "Perhaps", "Done")], "status.conditions[0].status"),
        ([condition("Succeeded", "True", "no reason")], "status.conditions[0].reason"),
    ],
    ids=["twice", "status", "reason"],
)
def test_server_rejects_invalid_conditions(created, conditions, expected):
    document = {"status": {"conditions": conditions}}
    process = patch(created, document, "--subresource=status", "--dry-run=server", check=False)
    assert process.returncode
    assert expected in process.stderr
