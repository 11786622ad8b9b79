"""Test ``spec.members``. The cases in tests/crd cover the rules that the CRDs share."""

import copy

import pytest
import yaml
from crd.manifests import MINIMAL, keyed, manifest, members, secure
from crd.series_manifests import MASKED, SERIES
from support.round_text import load_round

from gradsharding._coordinator.series.records import immutable_fields, settings_of
from gradsharding._tools.session.resources import read_resource
from gradsharding.api.members import Member
from gradsharding.api.series import load_series, parse_series
from gradsharding.api.spec import parse_round
from gradsharding.errors import ResourceError
from gradsharding.formats import FORMATS
from gradsharding.formats.names import member_of


def series_named(name):
    text = yaml.safe_dump(manifest(members("NAME"), SERIES))
    return load_series(text.replace("NAME", name), "series.yaml")


@pytest.mark.parametrize(
    ("below", "name"),
    [
        *((f"north{suffix}", "north") for suffix in FORMATS),
        ("north/model.safetensors.index.json", "north"),
        ("north/south.safetensors", "north"),
        ("north.v2.safetensors", "north.v2"),
        ("north.npy/model.safetensors", "north.npy"),
        ("/north.safetensors", ""),
    ],
)
def test_key_stands_for_its_first_segment_without_the_suffix(below, name):
    assert member_of(f"r/1/{below}", "r/1/") == name


def test_members_change_no_digest_or_record():
    plain, listed = (parse_series(manifest(more, SERIES)) for more in ({}, members("b", "a")))
    assert listed.round(2, 1).members == (Member("b"), Member("a"))
    assert listed.round(2, 1).digest() == plain.round(2, 1).digest()
    assert settings_of(listed.round(2, 1)) == settings_of(plain.round(2, 1))
    assert immutable_fields(listed) == immutable_fields(plain)


def test_removing_the_last_member_does_not_admit_everyone():
    spec = parse_series(manifest(members(), SERIES)).round(1, None)
    assert parse_round(spec.to_manifest()).members == ()


def test_deleting_the_last_entry_is_rejected():
    null = {"spec.members": None}
    for parse, document in ((parse_round, manifest(null)), (parse_series, manifest(null, SERIES))):
        with pytest.raises(ResourceError, match=r"^spec\.members .*members: \[\]"):
            parse(document)


@pytest.mark.parametrize("name", ["no", "on", "Off", "007", "1e3", "0x1F", "1_000"])
def test_name_that_yaml_converts_needs_quotes(name):
    with pytest.raises(ResourceError, match=r"spec\.members\[0\]\.name .* quotes"):
        series_named(name)
    assert series_named(f'"{name}"').members == (Member(name),)


@pytest.mark.parametrize("base", [MINIMAL, SERIES], ids=["round", "series"])
def test_names_alone_mean_the_same_outside_a_cluster(base, tmp_path):
    def with_members(changes):
        document = manifest(changes, base)
        spec = document["spec"].get("template", document["spec"])
        spec["updates"].pop("maxCount", None)
        return document

    expected = read_resource(with_members(members("north", "south", "west")))
    short = with_members({"spec.members": ["north", "south", {"name": "west"}]})
    (tmp_path / "file.yaml").write_text(yaml.safe_dump(short, default_flow_style=True))
    assert read_resource(tmp_path / "file.yaml") == expected
    assert read_resource(short) == expected


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("[north, 007]", r"spec\.members\[1\]\.name .* quotes"),
        ("[north, no]", r"spec\.members\[1\]\.name .* quotes"),
        ("[north, north]", r"spec\.members\[1\] repeats"),
        ("north, south", r"spec\.members .* '- name: \.\.\.'"),
    ],
)
def test_mistake_in_a_list_of_names_is_located(written, message):
    text = yaml.safe_dump(manifest({"spec.members": "LIST"}, SERIES))
    with pytest.raises(ResourceError, match=message):
        load_series(text.replace("LIST", written), "series.yaml")


@pytest.mark.parametrize("padding", ["{}\n", " {}\r\n", "\ufeff{}", "\u00a0{}\t"])
def test_pasted_key_changes_neither_roster_nor_digest(padding):
    pasted = keyed(4, publicKey=padding.format(keyed(1)[0]["publicKey"]))
    found = load_round(yaml.safe_dump(manifest(secure(members=pasted))), "round.yaml")
    expected = parse_round(manifest(secure()))
    assert (found, found.digest()) == (expected, expected.digest())


def test_secret_name_changes_no_round_and_no_roster():
    plain = manifest(MASKED, SERIES)
    named = copy.deepcopy(plain)
    for member in named["spec"]["members"]:
        member["secretName"] = "invitation"
    before = parse_series(plain)
    after = parse_series(named)
    assert set(after.invitation_secrets.values()) == {"invitation"}
    assert after.roster.fingerprint == before.roster.fingerprint
    assert after.manifest(1, None) == before.manifest(1, None)
    assert after.round(1, None).digest() == before.round(1, None).digest()
    assert immutable_fields(after) == immutable_fields(before)


def test_member_of_a_round_has_no_secret():
    with pytest.raises(ResourceError, match="secretName"):
        parse_round(manifest({"spec.members": [{"name": "a", "secretName": "a"}]}))
