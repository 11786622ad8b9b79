"""Test the series parser and the pointer format."""

import json
from dataclasses import replace

import fastjsonschema
import pytest
from crd.manifests import ACCEPTED, REJECTED, manifest
from crd.series_manifests import (
    SERIES,
    SERIES_ACCEPTED,
    SERIES_ALLOWED_CHANGES,
    SERIES_DEFAULTS,
    SERIES_DIGEST_CHANGES,
    SERIES_REJECTED,
)
from hypothesis import given, settings
from hypothesis import strategies as st
from support.pointer_schema import SCHEMA, check_pointer
from support.series_kit import series

from gradsharding._coordinator.series.records import immutable_fields, settings_of, with_settings
from gradsharding.api.pointer import MAX_UNUSABLE, Model, Pointer, SeriesState, digest_of
from gradsharding.api.series import load_series, parse_series
from gradsharding.errors import ResourceError

FEDAVG = {"aggregation": {}, "output": {"bucket": "b-1", "key": "{round}.safetensors"}}


def test_defaults():
    spec = parse_series(series(template=FEDAVG, initialModel=None, pointer=None))
    assert (spec.first_round, spec.last_round, spec.on_round_failure) == (1, 3, "Stop")
    assert (spec.pointer, spec.history, spec.tries) == (None, 10, 1)
    assert spec.round(2, 1).output.key == "2.safetensors"


@pytest.mark.parametrize("case", SERIES_ACCEPTED, ids=lambda case: case.id)
def test_valid_series_is_accepted(case):
    spec = parse_series(manifest(case.changes, SERIES))
    assert spec.round(spec.first_round, None).name == f"{spec.name}-{spec.first_round}"


@pytest.mark.parametrize("case", SERIES_REJECTED, ids=lambda case: case.id)
def test_error_names_the_invalid_field(case):
    with pytest.raises(ResourceError) as caught:
        parse_series(manifest(case.changes, SERIES))
    assert str(caught.value).startswith(case.field)
    assert case.keyword in str(caught.value)
    assert "\n" not in str(caught.value)


SERIES_SPECIFIC = (
    "spec.members",
    "prefix",
    "output.key",
    "spec.output",
    "output.split",
    "statePrefix",
    "ttlSecondsAfterFinished",
    "metadata.name",
    ".base",
    ".state",
    ".updates.model.key",
    ".updates.model",
)
"""Fields whose rules differ between a round and a template."""


def template_cases(cases):
    """Select the round cases that also apply to a template."""
    for case in cases:
        paths = [*case.changes, getattr(case, "field", "")]
        aggregation = case.changes.get("spec.aggregation") or {}
        has_base = "base" in aggregation or "state" in aggregation
        if (
            "spec" not in paths
            and not has_base
            and not any(p.endswith(SERIES_SPECIFIC) for p in paths)
        ):
            yield case


def in_template(changes):
    return {path.replace("spec.", "spec.template.", 1): value for path, value in changes.items()}


def makes_a_model(case):
    """Exclude Deltas, which series_manifests.py covers: a series restricts their use."""
    return case.changes.get("spec.updates.content") != "Deltas"


@pytest.mark.parametrize(
    "case", list(filter(makes_a_model, template_cases(ACCEPTED))), ids=lambda case: case.id
)
def test_valid_round_is_a_valid_template(case):
    parse_series(manifest(in_template(case.changes), SERIES))


@pytest.mark.parametrize("case", list(template_cases(REJECTED)), ids=lambda case: case.id)
def test_invalid_round_is_an_invalid_template(case):
    with pytest.raises(ResourceError) as caught:
        parse_series(manifest(in_template(case.changes), SERIES))
    message = str(caught.value)
    assert message.startswith(case.field.replace("spec.", "spec.template.", 1))
    assert case.keyword in message


@pytest.mark.parametrize("case", SERIES_ALLOWED_CHANGES, ids=lambda case: case.id)
def test_round_digest_is_recoverable_after_allowed_change(case):
    before, after = (parse_series(manifest(c, SERIES)) for c in ({}, case.changes))
    assert immutable_fields(before) == immutable_fields(after)
    for number in (1, 30):
        old, new = before.round(number, None), after.round(number, None)
        assert (old.digest() != new.digest()) == (case in SERIES_DIGEST_CHANGES)
        assert with_settings(after, number, None, settings_of(old)).digest() == old.digest()


def test_null_in_template_is_unset():
    """A YAML section whose lines are all commented out is null."""
    template = {**FEDAVG, "aggregation": {**FEDAVG.get("aggregation", {}), "clipping": None}}
    plain = parse_series(series(template=FEDAVG, initialModel=None, pointer=None))
    same = parse_series(series(template=template, initialModel=None, pointer=None))
    assert same.round(1, None).digest() == plain.round(1, None).digest()


def test_crd_defaults_match_parser():
    defaults = {f"spec.{name}": value for name, value in SERIES_DEFAULTS.items()}
    assert parse_series(manifest(defaults, SERIES)) == parse_series(SERIES)


@pytest.mark.parametrize(
    ("changes", "path", "keyword"),
    [
        ({"rounds": -1}, "spec.rounds", "0 to 1000000, not -1"),
        ({"round": 1}, "spec.round", "rounds?"),
        ({"template": None}, "spec.template", "required"),
        ({"onRoundFailure": "Never"}, "spec.onRoundFailure", "Stop, Retry or Skip"),
        ({"template": FEDAVG, "initialModel": {"key": "3.safetensors"}},
         "spec.initialModel.key", "output.key"),
        ({"initialModel": {"key": "digits/2/updates/m.safetensors"}},
         "spec.initialModel.key", "updates.prefix"),
        ({"history": 1001}, "spec.history", "0 to 1000, not 1001"),
        ({"template": {"aggregation": []}}, "spec.template.aggregation", "mapping"),
        ({"template": {"output": None}}, "spec.template.output", "required"),
        ({"template": {"output": {"bucket": "b-1", "key": 7}}},
         "spec.template.output.key", "string"),
    ],
)  # fmt: skip
def test_error_reports_details(changes, path, keyword):
    document = series()
    template = changes.get("template")
    document["spec"] |= changes
    if isinstance(template, dict):
        document["spec"]["template"] = series()["spec"]["template"] | template
    with pytest.raises(ResourceError) as caught:
        parse_series(document)
    assert str(caught.value).startswith(f"{path} ")
    assert keyword in str(caught.value)


def test_error_names_file_then_field():
    with pytest.raises(ResourceError, match=r"^series.yaml: spec.rounds "):
        load_series(json.dumps(series(rounds=-1)), "series.yaml")


POINTERS = st.builds(
    Pointer,
    series=st.text(min_size=1, max_size=9),
    state=st.sampled_from(list(SeriesState)),
    round=st.integers(0, 9),
    rounds=st.integers(1, 9),
    bucket=st.just("federation"),
    prefix=st.text(min_size=1, max_size=9),
    min_count=st.integers(1, 9),
    max_count=st.none() | st.integers(1, 9),
    deadline=st.none() | st.floats(0, 1e10),
    content=st.sampled_from(["Weights", "Deltas"]),
    unusable=st.lists(st.text(max_size=9), max_size=3).map(tuple),
    model=st.none()
    | st.builds(
        Model,
        st.just("b"),
        st.sampled_from(["k.safetensors", "k.safetensors.index.json"]),
        st.just("e"),
        st.integers(0, 2**63 - 1),
        st.none() | st.lists(st.just("0" * 64), min_size=1, max_size=9).map(digest_of),
    ),
)


@settings(max_examples=30)
@given(POINTERS, POINTERS)
def test_pointer_round_trips_and_is_ordered(one, other):
    assert Pointer.from_json(one.to_json(), "p") == one
    check_pointer(json.loads(one.to_json()))
    assert not (one.is_before(other) and other.is_before(one))


def test_schema_matches_pointer_fields():
    documented = json.loads(SCHEMA.read_text())["properties"]
    assert set(documented) == {"version", "evaluators_prefix", *Pointer.__dataclass_fields__}
    assert set(documented["model"]["properties"]) == set(Model.__dataclass_fields__)
    assert documented["unusable"]["maxItems"] == MAX_UNUSABLE


@pytest.mark.parametrize("wrong", [{"state": "Late"}, {"round": "1"}, {"model": {"key": "m"}}])
def test_schema_rejects_invalid_pointer(wrong):
    right = json.loads(
        '{"version": 1, "series": "s", "state": "Collecting", "round": 1, "rounds": 2, "bucket": "b", "prefix": "p/", '
        '"min_count": 1, "max_count": null, "deadline": null, "content": "Weights", "model": null}'
    )
    check_pointer(right)
    with pytest.raises(fastjsonschema.JsonSchemaValueException):
        check_pointer(right | wrong)


@given(st.binary(max_size=80) | st.text(max_size=80).map(str.encode))
def test_arbitrary_bytes_are_rejected(body):
    with pytest.raises(ResourceError, match=r"^here .*pointer"):
        Pointer.from_json(body, "here")


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5) | st.floats(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner),
    max_leaves=5,
)


def pointer_or_error(body):
    try:
        return Pointer.from_json(body, "here")
    except ResourceError as error:
        return str(error)


@given(POINTERS, st.sampled_from(list(Pointer.__dataclass_fields__)), JSON)
def test_mutated_pointer_parses_or_gives_one_line_error(pointer, name, value):
    document = json.loads(pointer.to_json()) | {name: value}
    found = pointer_or_error(json.dumps(document).encode())
    if isinstance(found, str):
        assert found.startswith("here ")
        assert "pointer" in found
        assert "\n" not in found
    else:
        assert Pointer.from_json(found.to_json(), "here") == found


@pytest.mark.parametrize(
    "deadline",
    [pytest.param("1" + "0" * 400, id="huge"), "NaN", "-Infinity", "true", '"1"', "[]"],
)
def test_pointer_rejects_invalid_deadline(deadline):
    body = (
        '{"version": 1, "series": "s", "state": "Collecting", "round": 1, "rounds": 2, "bucket": "b", "prefix": "p/", '
        f'"min_count": 1, "max_count": null, "deadline": {deadline}, "content": "Weights", "model": null}}'
    )
    with pytest.raises(ResourceError, match=r"^here .*deadline"):
        Pointer.from_json(body.encode(), "here")


def test_pointer_rejects_later_version():
    with pytest.raises(ResourceError, match=r"^here .*version 7\b.*\b1 to 6\b"):
        Pointer.from_json(b'{"version": 7}', "here")


def test_pointer_error_names_missing_field():
    with pytest.raises(ResourceError, match=r"'model'.*missing"):
        Pointer.from_json(b'{"version": 1}', "here")


def test_round_is_built_once_for_each_previous_round():
    spec = parse_series(series(template=FEDAVG))
    after_first = spec.round(3, 1)
    assert spec.round(3, 2).updates.model.key == "2.safetensors"
    assert spec.round(3, 1) is after_first


def test_changed_copy_of_series_builds_its_own_rounds():
    spec = parse_series(series())
    spec.round(1, None)
    assert replace(spec, name="other").round(1, None).name == "other-1"


def test_cached_rounds_do_not_look_like_an_edit():
    spec = parse_series(series())
    spec.round(2, 1)
    assert spec == parse_series(series())


def test_long_series_does_not_keep_every_round():
    spec = parse_series(series(rounds=20))
    first = spec.round(1, None)
    for number in range(2, 21):
        spec.round(number, number - 1)
    assert spec.round(1, None) is not first
    assert spec.round(1, None) == first
