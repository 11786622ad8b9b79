"""The error for a field in the wrong section says where it belongs."""

from collections import defaultdict
from pathlib import Path

import pytest
import yaml
from support.series_kit import series

from gradsharding.api.field_homes import COMMON_FIELDS, ROUND_FIELDS, SERIES_FIELDS, home_of
from gradsharding.api.series import parse_series
from gradsharding.errors import ResourceError


@pytest.mark.parametrize(
    ("path", "hint"),
    [
        ("spec.patience", "spec.best.patience"),
        ("spec.template.patience", "spec.best.patience"),
        ("spec.evaluation.patience", "spec.best.patience"),
        ("suspend", "spec.suspend"),
        ("spec.best.suspend", "spec.suspend"),
        ("spec.template.output.suspend", "spec.suspend"),
        ("spec.template.trainerSettings", "spec.trainerSettings"),
        ("spec.serverMomentum", "spec.template.aggregation.serverMomentum"),
        ("spec.template.keep", "spec.template.aggregation.keep"),
        ("spec.template.split", "spec.output.split"),
        ("spec.template.minCount", "spec.template.updates.minCount"),
        ("spec.template.updates.metric", "metrics?"),
    ],
)
def test_error_names_the_place(path, hint):
    document = series()
    *parents, name = path.split(".")
    section = document
    for parent in parents:
        section = section.setdefault(parent, {})
    section[name] = 3
    with pytest.raises(ResourceError) as caught:
        parse_series(document)
    first, *words = str(caught.value).split()
    assert first == path
    assert hint in words


def places_in_crd(plural):
    """Map the name of each field to the sections that have it."""
    file = Path(__file__).parents[3] / f"crds/aggregation{plural}.yaml"
    [version] = yaml.safe_load(file.read_text("utf-8"))["spec"]["versions"]
    places = defaultdict(set)

    def walk(schema, section):
        for name, field in schema.get("properties", {}).items():
            places[name].add(section)
            walk(field, f"{section}.{name}")
            walk(field.get("items", {}), f"{section}.{name}[]")

    walk(version["schema"]["openAPIV3Schema"]["properties"]["spec"], "spec")
    return places


@pytest.mark.parametrize(("plural", "homes"), [("series", SERIES_FIELDS), ("rounds", ROUND_FIELDS)])
def test_every_home_is_in_the_crd(plural, homes):
    places = places_in_crd(plural)
    for section, names in [*homes.items(), ("spec", COMMON_FIELDS)]:
        assert [name for name in names if section not in places[name]] == [], section


def test_every_field_with_one_place_has_a_home():
    in_round = places_in_crd("rounds")
    lacking = [
        name
        for name, sections in places_in_crd("series").items()
        if len(sections) == 1 and len(in_round[name]) <= 1 and home_of(name) is None
    ]
    assert lacking == []
