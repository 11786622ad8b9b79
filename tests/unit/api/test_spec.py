"""Test the round parser. tests/crd/test_crd.py runs the same cases on a real API server."""

import dataclasses
import math
import re
from pathlib import Path

import pytest
import yaml
from crd.manifests import (
    ACCEPTED,
    BUCKETS,
    CHOICES,
    DEFAULTS,
    ENDPOINT,
    EXPLICIT,
    INTEGERS,
    KEY,
    LAMBDA,
    METHODS,
    MINIMAL,
    PREFIX,
    REJECTED,
    SECRETS,
    SECTIONS,
    manifest,
    server,
)
from crd.rules import read_schema
from hypothesis import given, settings
from hypothesis import strategies as st
from support.round_text import load_round

from gradsharding.api import validation as names
from gradsharding.api.custom import MAX_PARAMETERS, MAX_TEXT
from gradsharding.api.fields import join_or
from gradsharding.api.files.resource_file import resource_in_yaml
from gradsharding.api.files.resource_yaml import MAX_CHARACTERS
from gradsharding.api.spec import RoundSpec, cli_uid, parse_round
from gradsharding.errors import ResourceError
from gradsharding_reducer import methods as registry
from gradsharding_reducer.custom.declaration import FILE_NAME, IDENTIFIER, NEEDS, SHA256

CRDS = Path(__file__).parents[3] / "crds"
FULL = manifest(
    LAMBDA
    | {
        "spec.store": {
            "endpoint": "http://minio:9000",
            "region": "eu",
            "credentialsSecretName": "keys",
            "caSecretName": "ca",
        },
        "spec.updates.maxCount": 10,
        "spec.updates.deadlineSeconds": 60,
        "spec.updates.maxNumExamples": 1000,
        "spec.updates.content": "Weights",
        "spec.aggregation": {
            "method": "FedAvg",
            "weighting": "Uniform",
            "invalidUpdatePolicy": "Fail",
        },
        "spec.function.memoryMiB": 512,
        "spec.function.timeoutSeconds": 60,
        "spec.function.backoffLimit": 0,
        "spec.function.maxConcurrency": 4,
        "spec.function.shards": 2,
        "spec.function.lambda.region": "eu-west-1",
        "spec.activeDeadlineSeconds": 3600,
        "spec.suspend": True,
        "spec.ttlSecondsAfterFinished": 0,
    }
)


def error_for(document):
    with pytest.raises(ResourceError) as caught:
        parse_round(document)
    return str(caught.value)


def yaml_error_for(text):
    with pytest.raises(ResourceError) as caught:
        load_round(text, "round.yaml")
    return str(caught.value)


@pytest.mark.parametrize("case", ACCEPTED, ids=lambda case: case.id)
def test_valid_round_survives_a_round_trip(case):
    spec = parse_round(manifest(case.changes))
    assert parse_round(spec.to_manifest()) == spec
    assert load_round(yaml.safe_dump(spec.to_manifest()), "round.yaml") == spec


@pytest.mark.parametrize("case", REJECTED, ids=lambda case: case.id)
def test_error_names_the_invalid_field(case):
    message = error_for(manifest(case.changes))
    assert message.startswith(f"{case.field} ")
    assert case.keyword in message
    assert "\n" not in message
    assert len(message) < 300
    assert not case.hidden or case.hidden not in message


def test_every_field_is_read_and_written():
    assert parse_round(FULL).to_manifest() == FULL
    document = manifest(server("FedYogi", state={"prefix": "digits/6/state/"}))
    document["spec"]["updates"]["content"] = "Deltas"
    written = parse_round(document).to_manifest()
    assert parse_round(written) == parse_round(document)
    assert written["spec"]["output"] == document["spec"]["output"]
    assert written["spec"]["updates"]["content"] == "Deltas"
    assert written["spec"]["aggregation"].items() >= document["spec"]["aggregation"].items()


def test_digest_without_base_is_stable_and_depends_on_content():
    plain = parse_round(MINIMAL)
    assert plain.digest() == "7cbcd437925cb8049581189fa2b96061568ad1c41b39d4a93bf75a803c9f2b25"
    deltas = parse_round(manifest({"spec.updates.content": "Deltas"}))
    assert deltas.digest() != plain.digest()


def test_defaults_are_filled_in():
    spec = parse_round(MINIMAL).to_manifest()["spec"]
    for section, values in DEFAULTS.items():
        given = MINIMAL["spec"].get(section, {})
        assert spec[section] == (given | values if isinstance(values, dict) else values)
    assert spec.keys() == MINIMAL["spec"].keys() | DEFAULTS.keys()


@pytest.mark.parametrize(
    ("changes", "path", "details"),
    [
        ({"spec.updates.minCount": "eight"}, "spec.updates.minCount", ["1 to 10000", "'eight'"]),
        ({"spec.updates.mincount": 1}, "spec.updates.mincount", ["minCount?"]),
        ({"spec.function.memory": "1Gi"}, "spec.function.memory", ["memoryMiB?"]),
        ({"spec.a\x1b[31m": 1}, "spec.'a\\x1b[31m'", ["field"]),
        ({"speck": 1}, "speck", ["spec?"]),
        ({"apiVersion": "apps/v1"}, "apiVersion", ["gradsharding.dev/v1alpha1", "'apps/v1'"]),
        ({"kind": "Job"}, "kind", ["AggregationRound", "'Job'"]),
        ({"metadata": {}}, "metadata.name", ["required"]),
        ({"metadata.name": 7}, "metadata.name", ["string", "7", "quotes"]),
        (
            {"spec.aggregation.weighting": "uniform"},
            "spec.aggregation.weighting",
            ["NumExamples, Uniform or Explicit", "'uniform'", "Uniform?"],
        ),
        ({"spec.function.shards": 10**5000}, "spec.function.shards", ["19 digits"]),
        ({"spec.function.shards": math.nan}, "spec.function.shards", ["integer", "nan"]),
        ({"spec.output": "x" * 999}, "spec.output", ["bucket, key", f"'{'x' * 59}...", "999"]),
        ({KEY: "\ud800.safetensors"}, KEY, ["control", "'\\ud800.safetensors'"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_error_reports_value_and_suggestion(changes, path, details):
    message = error_for(manifest(changes))
    assert message.startswith(f"{path} ")
    assert [detail for detail in details if detail not in message] == []


def test_unknown_field_without_a_close_match_has_no_suggestion():
    message = error_for(manifest({"spec.zzz": 1}))
    assert message.startswith("spec.zzz ")
    assert "?" not in message


@pytest.mark.parametrize(
    ("names", "joined"), [(["A"], "A"), (["A", "B"], "A or B"), (["A", "B", "C"], "A, B or C")]
)
def test_join_or(names, joined):
    assert join_or(names) == joined


@pytest.mark.parametrize("document", [None, [], "text", 7])
def test_resource_must_be_a_mapping(document):
    assert re.search("mapping.*apiVersion, kind, metadata, spec", error_for(document))


def test_fields_added_by_api_server_are_ignored():
    stored = manifest(
        {"metadata.uid": "u", "metadata.labels": {"a": "b"}, "status": {"shards": {"total": 8}}}
    )
    assert parse_round(stored) == parse_round(MINIMAL)


# The spec digest determines whether a round may treat an existing output as its own.


def test_digest_is_stable():
    assert (
        parse_round(FULL).digest()
        == "4ee691fad9daf4604dd6c09332823dc81b625831f8c66c4b71d96c247dada615"
    )
    assert cli_uid(parse_round(MINIMAL)) == "7cbcd437925cb804"


@pytest.mark.parametrize(
    ("changes", "same"),
    [
        ({"metadata.name": "other"}, True),
        ({"spec.store.region": "eu"}, True),
        ({"spec.store.credentialsSecretName": "other"}, True),
        (
            {
                "spec.updates.minCount": 1,
                "spec.updates.maxCount": 9,
                "spec.updates.deadlineSeconds": 9,
            },
            True,
        ),
        ({"spec.updates.maxNumExamples": 9}, True),
        ({"spec.function": {"memoryMiB": 512, "shards": 3}}, True),
        (
            {
                "spec.suspend": True,
                "spec.activeDeadlineSeconds": 9,
                "spec.ttlSecondsAfterFinished": 9,
            },
            True,
        ),
        ({"spec.aggregation": {"weighting": "NumExamples"}}, True),
        ({"spec.store.endpoint": "http://other"}, False),
        ({"spec.updates.bucket": "other"}, False),
        ({"spec.updates.prefix": "other/"}, False),
        ({"spec.aggregation.weighting": "Uniform"}, False),
        ({"spec.aggregation": EXPLICIT}, False),
        ({"spec.aggregation.maxWeightShare": 1}, False),
        ({"spec.updates.tensors": {"include": ["*"]}}, False),
        ({"spec.aggregation.invalidUpdatePolicy": "Fail"}, False),
        ({"spec.output.bucket": "other"}, False),
        ({"spec.output.key": "other.safetensors"}, False),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_digest_covers_only_computation_and_location(changes, same):
    assert (parse_round(manifest(changes)).digest() == parse_round(MINIMAL).digest()) == same


def digest(**changes):
    return parse_round(
        manifest({f"spec.{name}": value for name, value in changes.items()})
    ).digest()


def test_digest_covers_patterns_and_weights():
    patterns = [{"include": ["a"]}, {"exclude": ["a"]}, {"include": ["a", "b"]}]
    assert len({digest(**{"updates.tensors": tensors}) for tensors in patterns}) == 3
    weights = [{"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 2, "b": 1}]
    digests = [digest(aggregation={"weighting": "Explicit", "weights": w}) for w in weights]
    assert digests[0] == digests[1] != digests[2]


def test_digest_distinguishes_unset_and_empty_buffers():
    digests = [digest(aggregation={"buffers": value}) for value in (None, [], ["a"], ["b"])]
    assert len(set(digests)) == 4
    assert digests[0] == parse_round(MINIMAL).digest()


@pytest.mark.parametrize("pattern", ["", "x" * 201, 7], ids=["empty", "long", "number"])
def test_buffers_rejects_invalid_pattern(pattern):
    message = error_for(manifest({"spec.aggregation.buffers": ["a", pattern]}))
    assert message.startswith("spec.aggregation.buffers.1 ")


def test_digest_ignores_updates_model():
    spec = parse_round(manifest({"spec.updates.model": {"key": "m.safetensors"}}))
    assert spec.updates.model.key == "m.safetensors"
    assert spec.digest() == parse_round(MINIMAL).digest()


def test_digest_ignores_share_notation():
    """kubectl may send 1.0 as 1."""
    shares = [digest(**{"aggregation.maxWeightShare": share}) for share in (1, 1.0)]
    assert shares[0] == shares[1]


@pytest.mark.parametrize(
    ("method", "name", "values"),
    [
        ("FedTrimmedAvg", "beta", [0, 0.0, -0.0]),
        ("FedAvgM", "serverLearningRate", [1, 1.0]),
        ("FedAdam", "beta1", [0, 0.0]),
    ],
)
def test_digest_ignores_parameter_notation(method, name, values):
    aggregation = {"method": method, "weighting": "Uniform", "base": {"key": "b.safetensors"}}
    output = {"bucket": "models", "key": "a.safetensors", "statePrefix": "state/"}
    if not registry.METHODS[method].needs_base:
        del aggregation["base"], output["statePrefix"]
    digests = {digest(aggregation=aggregation | {name: value}, output=output) for value in values}
    assert len(digests) == 1


@pytest.mark.parametrize("share", [10**400, math.nan, math.inf])
def test_share_must_be_finite(share):
    message = error_for(manifest({"spec.aggregation.maxWeightShare": share}))
    assert re.match(r"spec\.aggregation\.maxWeightShare must be a number", message)


def test_with_output_key_validates_the_key():
    spec = parse_round(FULL)
    other = spec.with_output_key("other.safetensors")
    assert other == dataclasses.replace(
        spec, output=dataclasses.replace(spec.output, key="other.safetensors")
    )
    with pytest.raises(ResourceError, match=r"^spec\.output\.key .*under updates\.prefix"):
        spec.with_output_key("digits/7/updates/m.safetensors")


# Untrusted YAML


@pytest.mark.parametrize(
    ("text", "position", "keyword"),
    [
        ("", None, "mapping"),
        ("a: [", (1, 5), "node content"),
        ("spec:\n  a: b\n  a: c", (3, 3), "duplicate key 'a'"),
        ("1: b\n'1': c", (2, 1), "duplicate key '1'"),
        ("? [a]\n: b", (1, 3), "plain string"),
        ("kind: A\n---\nb: 1", (3, 1), "no kind"),
        ("a: *b", (1, 4), "put it in quotes"),
        ("a: &store x\nb: *stor", (2, 4), "no anchor has this name"),
        ("a: !!int 7", (1, 4), "tags"),
        ("a: !!python/object/apply:os.system [id]", (1, 4), "tags"),
        ("a: &a [*a]", (1, 4), "anchors"),
        ("a: &a {x: &b y}\nb: {<<: *a}", (1, 4), "anchors"),
        ("<<: {a: 1}", None, "'<<'"),
        ("a: 0x_", (1, 4), "number"),
        ("a: " + "9" * 5000, (1, 4), "number"),
        ("ok: 1\nb: \x01", (2, 4), "U+0001"),
        ("a: \t b", (1, 4), "found character"),
        ("[" * 60_000, (1, 21), "nested"),
        ("- " * 30_000, (1, 41), "nested"),
        ("a" * (MAX_CHARACTERS + 1), None, "262144"),
    ],
    ids=lambda value: value[:24] if isinstance(value, str) else "",
)
def test_invalid_yaml_is_reported_with_position(text, position, keyword):
    message = yaml_error_for(text)
    location = ", line {}, column {}: ".format(*position) if position else ""
    assert message.startswith(f"round.yaml{location}")
    assert keyword in message
    assert "\n" not in message


SAMPLE = (CRDS / "samples" / "round.yaml").read_text()


def spec_or_error(read, *arguments):
    try:
        return read(*arguments)
    except ResourceError as error:
        return str(error)


@settings(deadline=None)
@given(st.data())
def test_mutated_yaml_parses_or_gives_one_line_error(data):
    start = data.draw(st.integers(0, len(SAMPLE)))
    end = data.draw(st.integers(start, min(start + 20, len(SAMPLE))))
    junk = data.draw(
        st.text(max_size=8)
        | st.sampled_from(["\t", "&a ", "*a", "!!int ", "0b_", "? ", "<<: ", "- [", "._"])
    )
    got = spec_or_error(load_round, SAMPLE[:start] + junk + SAMPLE[end:], "round.yaml")
    assert isinstance(got, RoundSpec) or (got.startswith("round.yaml") and "\n" not in got)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text() | st.integers(), inner, max_size=3)
    ),
    max_leaves=5,
)


FIELDS = [
    *INTEGERS,
    *CHOICES,
    "spec.aggregation.method",
    *BUCKETS,
    *SECRETS,
    *SECTIONS,
    KEY,
    PREFIX,
    ENDPOINT,
    "metadata.name",
]


@settings(deadline=None)
@given(st.sampled_from(FIELDS), JSON)
def test_any_value_is_accepted_or_its_field_is_named(path, value):
    got = spec_or_error(parse_round, manifest({path: value}))
    if isinstance(got, RoundSpec):
        assert parse_round(got.to_manifest()) == got
    else:
        assert path in got


def test_anchor_on_a_scalar_is_allowed():
    text = yaml.safe_dump(MINIMAL).replace("bucket: federation", "bucket: &b federation", 1)
    assert load_round(
        text.replace("bucket: federation", "bucket: *b"), "round.yaml"
    ) == parse_round(MINIMAL)


def test_date_is_read_as_a_string():
    text = yaml.safe_dump(MINIMAL).replace("bucket: federation", "bucket: 2026-11-01")
    assert load_round(text, "round.yaml").output.bucket == "2026-11-01"


def test_error_names_file_then_field():
    text = yaml.safe_dump(manifest({"spec.updates.minCount": 0}))
    assert yaml_error_for(text).startswith("round.yaml: spec.updates.minCount ")


def test_sample_is_valid():
    assert load_round(SAMPLE, "round.yaml").function.memory_mib == 256


# Comparisons with the CRD that need no API server


@pytest.fixture(scope="module")
def schema():
    return read_schema("aggregationrounds")


def field(schema, path):
    for name in path.split("."):
        schema = schema["properties"][name]
    return schema


def nodes(schema, name="AggregationRound"):
    yield name, schema
    for child, node in schema.get("properties", {}).items():
        yield from nodes(node, child)
    for one in ("items", "additionalProperties"):
        if one in schema:
            yield from nodes(schema[one], name)


def test_crd_has_same_bounds_and_choices(schema):
    for path, (low, high) in INTEGERS.items():
        node = field(schema, path)
        assert (node["minimum"], node["maximum"]) == (
            1 if path == "spec.updates.maxCount" else low,
            high,
        ), path
    for path, values in CHOICES.items():
        assert field(schema, path)["enum"] == values
    methods = field(schema, "spec.aggregation.method")["enum"]
    assert methods == [*METHODS, "Custom"] == list(registry.METHODS)


def methods_in_rules(schema, name):
    """Return the methods named by the aggregation rules on a field, one set per rule."""
    rules = field(schema, "spec.aggregation")["x-kubernetes-validations"]
    found = []
    for rule in rules:
        if rule["fieldPath"] == f".{name}":
            in_rule, in_message = (
                set(re.findall(r"\w+", rule[part])) & set(registry.METHODS)
                for part in ("rule", "message")
            )
            # An expression names the round's own method instead of the list.
            assert in_rule == in_message or "messageExpression" in rule, rule
            found.append(in_rule)
    return found


def test_crd_requires_uniform_weighting_for_unweighted_methods(schema):
    expected = {name for name, method in registry.METHODS.items() if not method.takes_weights}
    assert set().union(*methods_in_rules(schema, "weighting")) == expected


def test_crd_requires_fail_policy_for_methods_that_need_every_update(schema):
    expected = {name for name, method in registry.METHODS.items() if method.needs_everyone}
    assert set().union(*methods_in_rules(schema, "invalidUpdatePolicy")) == expected


def test_crd_restricts_each_parameter_to_its_methods(schema):
    owners = {"custom": {"Custom"}}
    for name, method in registry.METHODS.items():
        own = [parameter.name for parameter in method.parameters]
        own += ["base"] * method.needs_base + ["state"] * bool(method.vectors)
        own += ["clipping"] * method.takes_clipping
        for parameter in own:
            owners.setdefault(parameter, set()).add(name)
    common = {"method", "weighting", "invalidUpdatePolicy", "weights", "maxWeightShare", "noise"}
    common.add("buffers")
    assert field(schema, "spec.aggregation")["properties"].keys() - common == owners.keys()
    without_base = {name for name, method in registry.METHODS.items() if not method.takes_base}
    assert methods_in_rules(schema, "base") == [without_base, owners.pop("base")]
    del owners["state"]  # also depends on output.patch, so its rule is on the spec
    for parameter, methods in owners.items():
        assert set(map(frozenset, methods_in_rules(schema, parameter))) == {frozenset(methods)}


def test_crd_has_same_limits_for_a_custom_function(schema):
    fields = field(schema, "spec.aggregation.custom")["properties"]
    for name, pattern in (("file", FILE_NAME), ("function", IDENTIFIER), ("sha256", SHA256)):
        (rule,) = fields[name]["x-kubernetes-validations"]
        assert rule["rule"] == f"self.matches('^{pattern}$')"
    assert fields["needs"]["items"]["enum"] == list(NEEDS)
    assert fields["needs"]["maxItems"] == len(NEEDS)
    assert fields["parameters"]["maxProperties"] == MAX_PARAMETERS
    assert fields["parameters"]["additionalProperties"]["maxLength"] == MAX_TEXT


def test_crd_documents_parameter_defaults(schema):
    for method in registry.METHODS.values():
        for parameter in method.parameters:
            default = str(parameter.default).lower().removesuffix(".0")
            description = field(schema, f"spec.aggregation.{parameter.name}")["description"]
            assert default in description.partition("Unset means")[2], parameter


def test_crd_has_same_string_rule_messages(schema):
    messages = {
        rule["message"]
        for _, node in nodes(schema)
        for rule in node.get("x-kubernetes-validations", [])
    }
    for rules in (
        names.SECRET,
        names.ENDPOINT,
        names.REGION,
        names.BUCKET,
        names.FUNCTION,
        names.PREFIX,
        names.KEY,
    ):
        assert {rule.description for rule in rules} <= messages
    assert f"metadata.name {names.ROUND[0].description}" in messages


def test_crd_describes_every_field_and_bounds_every_string(schema):
    for name, node in nodes(schema):
        if name == "metadata":
            continue
        assert re.match(rf"{name}(\[\])? ", node["description"]), f"{name}: {node['description']}"
        if node.get("type") == "string" and name not in ("apiVersion", "kind"):
            assert node.keys() & {"maxLength", "enum", "format"}, name


@pytest.mark.parametrize(
    ("written", "read"),
    [("1e-3", 0.001), ("1e-05", 1e-05), (".5", 0.5), ("1E+2", 100), ("100.0", 100), ("1e3", 1000), ("7", 7),
     ("1.2.3", "1.2.3"), ("e3", "e3"), ("'1e3'", "1e3"), ("-2.5e1", -25)],
)  # fmt: skip
def test_numbers_are_read_as_kubectl_reads_them(written, read):
    found = resource_in_yaml(f"a: {written}\n", "round.yaml").document["a"]
    assert found == read
    assert type(found) is type(read)
