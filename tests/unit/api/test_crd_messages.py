"""Compare the parser's errors with the CRDs' rule messages, without an API server.

This also catches a reworded rule that would fail the cluster tests in tests/crd.
"""

import pytest
from crd.manifests import MINIMAL, MISSING, REJECTED, manifest
from crd.rules import immutability_message, read_schema, rules_by_field
from crd.series_manifests import SERIES, SERIES_REJECTED

from gradsharding.api.series import (
    CANNOT_CHANGE,
    HAS_TRAINED,
    IMMUTABLE,
    STAYS_DISCARDED,
    parse_series,
)
from gradsharding.api.spec import parse_round
from gradsharding.errors import ResourceError

RESOURCES = {
    "aggregationrounds": (parse_round, MINIMAL, REJECTED),
    "aggregationseries": (parse_series, SERIES, SERIES_REJECTED),
}


def server_message(rule, document):
    """Return a rule's message. Supports expressions that concatenate literals and the method."""
    if "messageExpression" not in rule:
        return rule["message"]
    spec = document["spec"].get("template", document["spec"])
    method = spec.get("aggregation", {}).get("method", "FedAvg")
    return "".join(
        method if term.endswith(".method") else term.strip("'")
        for term in rule["messageExpression"].split(" + ")
    )


@pytest.mark.parametrize("plural", RESOURCES)
def test_parser_and_crd_report_the_same_message(plural):
    parse, base, cases = RESOURCES[plural]
    rules = list(rules_by_field(read_schema(plural)))
    for case in cases:
        if case.keyword in ("", MISSING):
            continue
        document = manifest(case.changes, base)
        with pytest.raises(ResourceError) as caught:
            parse(document)
        # Rules at the root have no path, so their messages start with the field's.
        expected = tuple(
            f"{path} {message}".lstrip()
            for path, rule in rules
            if path in (case.field, "")
            and case.keyword in (message := server_message(rule, document))
        )
        assert str(caught.value).startswith(expected), case.id


@pytest.mark.parametrize("plural", RESOURCES)
def test_spec_has_one_immutability_message(plural):
    assert "immutable" in immutability_message(plural)


def test_series_crd_names_each_immutable_field():
    rules = rules_by_field(read_schema("aggregationseries"))
    found = {path: rule["message"] for path, rule in rules if "oldSelf" in rule["rule"]}
    assert "members: []" in found.pop("spec.members")  # it can change, but not be unset
    assert found.pop("spec.discardedRounds") == STAYS_DISCARDED  # it can only grow
    assert found.pop("spec.rounds") == HAS_TRAINED
    assert found == {f"spec.{path}": CANNOT_CHANGE for path in IMMUTABLE}
