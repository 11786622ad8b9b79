"""Mistyped settings and misplaced fields in a series' file."""

import pytest
import yaml
from support.access_world import World, series
from support.memory_store import MemoryStore
from support.series_kit import series as resource

from gradsharding._coordinator.series.spec_warnings import spec_warnings
from gradsharding.api.series import load_series, parse_series
from gradsharding.errors import ResourceError


def warnings_for(written):
    text = yaml.safe_dump(resource(trainerSettings="HERE")).replace("HERE", f"\n    {written}")
    return spec_warnings(load_series(text, "series.yaml"))


@pytest.mark.parametrize(
    ("written", "named"),
    [
        ("{lr:0.01}", "'lr:0.01'"),
        ("{lr=0.01, epochs: 2}", "'lr=0.01'"),
        ("{lr 1e-3}", "'lr 1e-3'"),
        ("groups: [{lr:0.01}]", "'lr:0.01'"),
        ("lr: 0,01", "'0,01' for 'lr'"),
        ("lr: 0.01,", "'0.01,'"),
        ("lr: 1e-3,", "'1e-3,'"),
        ("lr: 2,5e-3", "'2,5e-3'"),
        ("steps: 1,000", "'1,000'"),
        ("steps: 1,000,000", "'1,000,000'"),
        ('{"lr": 0, "1": null}', "comma"),  # kubectl's JSON for {lr: 0,01}
        ("{a=1, b=1, c=1, d=1, e=1}", "2 more"),
    ],
)
def test_typo_warns(written, named):
    [warning] = warnings_for(written)
    assert warning.code == "SuspiciousSetting"
    assert named in warning.message


@pytest.mark.parametrize(
    "written",
    [
        "{lr: 0.01,}",
        "{lr: 1e-3, seed: null, patience: 3}",
        "{'cuda:0': 1, '10': 0.1}",
        "{layers: [64,32], betas: '0.9,0.99', gpus: '0,1,2', separator: ','}",
    ],
)
def test_intended_settings_are_silent(written):
    assert warnings_for(written) == ()


@pytest.mark.parametrize(
    ("written", "fix"),
    [("{lr: 0,01}", "comma"), ("{steps: 1,000}", "comma"), ("lr:0.01", "NAME: VALUE")],
)
def test_typo_that_is_no_json_object_is_rejected_with_its_cause(written, fix):
    with pytest.raises(ResourceError, match=rf"spec\.trainerSettings .*{fix}"):
        warnings_for(written)


@pytest.mark.parametrize("section", ["template", "trainerSettings"])
def test_suspend_in_a_section_that_accepts_it_warns(section):
    [warning] = spec_warnings(parse_series(resource(**{section: {"suspend": True}})))
    assert warning.code == "MisplacedField"
    assert f"spec.{section}.suspend" in warning.message


def test_warning_follows_the_edits():
    with MemoryStore() as store:
        world = World(store)
        session = world.session(series(trainerSettings={"lr": "0,01"}))
        for rate, warns in [("0,01", True), (0.01, False), ("0.02,", True)]:
            session.update(series(trainerSettings={"lr": rate}))
            world.open(session)
            codes = [warning.code for warning in session.maintain().warnings]
            assert ("SuspiciousSetting" in codes) == warns


def weight_warnings(weights):
    members = [{"name": "north"}, {"name": "south"}, {"name": "judge", "role": "Evaluator"}]
    document = resource(members=members, evaluation={})
    del document["spec"]["template"]["updates"]["maxCount"]
    document["spec"]["template"]["aggregation"] |= {"weighting": "Explicit", "weights": weights}
    return spec_warnings(parse_series(document))


def test_member_without_an_explicit_weight_is_reported():
    [warning] = weight_warnings({"nort": 3, "south": 1})
    assert warning.code == "SuspiciousSetting"
    assert "'north'" in warning.message
    assert "'nort'" in warning.message
    assert "'south'" not in warning.message


@pytest.mark.parametrize("more", [{"north": 3}, {"north/model": 3}, {"north": 3, "former": 1}])
def test_weights_for_all_trainers_are_accepted(more):
    assert weight_warnings({"south": 1} | more) == ()
