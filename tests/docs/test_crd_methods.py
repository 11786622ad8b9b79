"""The method names in the CRDs come from the registry."""

import re

import pytest
import yaml
from crd.rules import rules_by_field
from support.scripts import script

from gradsharding_reducer.methods import METHODS, built_in

CRD_METHODS = script("crd_methods")
SERIES_CRD = script("series_crd")


def generated_schemas():
    """Return the schemas that ``make generate`` would write, without writing them."""
    rounds = yaml.load(CRD_METHODS.filled(SERIES_CRD.ROUNDS.read_text()), yaml.CSafeLoader)
    series_text = SERIES_CRD.filled(CRD_METHODS.filled(SERIES_CRD.SERIES.read_text()), rounds)
    series = yaml.load(series_text, yaml.CSafeLoader)
    return [crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"] for crd in (rounds, series)]


def register_copy(monkeypatch, original):
    class Novel(type(METHODS[original])):
        name = "Novel"

    monkeypatch.setitem(METHODS, Novel.name, Novel())


@pytest.mark.parametrize("crd", CRD_METHODS.CRDS, ids=lambda crd: crd.stem)
def test_method_lists_are_current(crd):
    text = crd.read_text()
    assert text == CRD_METHODS.filled(text), "run: make generate"


@pytest.mark.parametrize("original", built_in())
def test_new_method_joins_the_rules_of_a_method_with_the_same_properties(monkeypatch, original):
    register_copy(monkeypatch, original)
    for schema in generated_schemas():
        for path, rule in rules_by_field(schema):
            assert ("'Novel'" in rule["rule"]) == (f"'{original}'" in rule["rule"]), path


def test_new_optimizer_joins_the_enums_and_messages(monkeypatch):
    register_copy(monkeypatch, "FedAdam")
    for schema in generated_schemas():
        spec = schema["properties"]["spec"]
        fields = spec["properties"].get("template", spec)["properties"]
        assert "Novel" in fields["aggregation"]["properties"]["method"]["enum"]
        for path, rule in rules_by_field(schema):
            assert ("Novel" in rule["message"]) == ("FedAdam" in rule["message"]), path


def test_removed_method_leaves_no_trace(monkeypatch):
    text = SERIES_CRD.ROUNDS.read_text()
    register_copy(monkeypatch, "FedAdam")
    extended = CRD_METHODS.filled(text)
    monkeypatch.delitem(METHODS, "Novel")
    assert CRD_METHODS.filled(extended) == text


def test_every_parameter_and_limit_has_a_rule():
    marked = set(re.findall(r"# methods: (.+)", SERIES_CRD.ROUNDS.read_text()))
    for method in METHODS.values():
        assert CRD_METHODS.groups_of(method) <= marked, method.name


@pytest.mark.parametrize(
    ("group", "rule", "offending"),
    [
        ("that fly", "self.method in ['Krum']", "that fly"),
        ("all", "self.method == 'Krum'", "== 'Krum'"),
    ],
)
def test_generator_rejects_a_wrong_comment(group, rule, offending):
    with pytest.raises(ValueError, match=offending):
        CRD_METHODS.filled(f"  # methods: {group}\n  - rule: {rule}\n    message: is wrong\n")
