"""A leading zero makes a YAML number octal. A file with one opens, but starts nothing new."""

import json

import pytest
import yaml
from support.round_kit import manifest, tensors, upload
from support.round_text import load_round
from support.series_kit import fill, series

from gradsharding._tools.session.resources import read_resource


def with_deadline(written, resource=None):
    text = yaml.safe_dump(resource or manifest())
    return text.replace("deadlineSeconds: 60", f"deadlineSeconds: {written}")


@pytest.mark.parametrize(("written", "value"), [("0600", 384), ("+010", 8), ("00_600", 384)])
def test_octal_number_keeps_its_value_and_is_noted(tmp_path, written, value):
    text, file = with_deadline(written), tmp_path / "round.yaml"
    file.write_text(text)
    line = text[: text.index("deadlineSeconds")].count("\n") + 1
    for read in (lambda: read_resource(file), lambda: load_round(text, str(file))):
        assert read().updates.deadline_seconds == value
        [message] = read().octal_numbers
        assert all(part in message for part in (f"{file}, line {line}", written, str(value)))


@pytest.mark.parametrize(
    ("written", "value"), [("600", 600), ("007", 7), ("0800", 800), ("0x10", 16)]
)
def test_unambiguous_number_is_silent(written, value):
    spec = load_round(with_deadline(written), "round.yaml")
    assert (spec.updates.deadline_seconds, spec.octal_numbers) == (value, ())


def test_strings_and_other_objects_are_not_checked():
    secret = "kind: Secret\nmetadata: {name: keys}\nstringData: {pin: 0123}\n---\n"
    spec = load_round(secret + yaml.safe_dump(manifest(updates_prefix="0600/")), "round.yaml")
    assert (spec.updates.prefix, spec.octal_numbers) == ("0600/", ())


@pytest.mark.parametrize("resource", [manifest(), series(rounds=1)], ids=["round", "series"])
def test_run_refuses_it_and_reports_still_open(bucket, command, tmp_path, resource):
    fill(bucket)
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    file = tmp_path / "resource.yaml"
    octal = with_deadline("0600", resource)
    file.write_text(octal)
    status, _, err = command("run", str(file))
    assert (status, "384" in err) == (2, True)
    file.write_text(with_deadline("1", resource))
    assert command("run", str(file))[0] == 0
    file.write_text(octal)
    assert [command(name, str(file))[0] for name in ("verify", "report")] == [0, 0]


def test_series_that_has_begun_finishes_with_a_warning(bucket, command, tmp_path):
    fill(bucket)
    file = tmp_path / "series.yaml"
    file.write_text(with_deadline("600", series(rounds=1)))
    assert command("run", str(file))[0] == 0
    file.write_text(with_deadline("0600", series(rounds=2)))
    status, out, _ = command("run", str(file), "--json")
    assert (status, [one["code"] for one in json.loads(out)["warnings"]]) == (
        0,
        ["SuspiciousSetting"],
    )
