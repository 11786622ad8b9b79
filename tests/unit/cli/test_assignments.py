"""The values of ``--parameter`` and ``--setting``."""

import pytest

from gradsharding._tools.trials.assignments import repeats_untrimmed, spell_assignments
from gradsharding.cli.assignments import misread_settings, parse_assignments


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("3", 3),
        ("1.0", 1),
        (".5", 0.5),
        ("1e-5", 1e-5),
        ("False", False),
        ("null", None),
        ("", ""),
        (" false ", False),
        (" [1]", [1]),
        ('" a "', " a "),
        ("a=b", "a=b"),
        ('"3"', "3"),
        ('"[CLS]"', "[CLS]"),
        ('{"sizes": [1, 2]}', {"sizes": [1, 2]}),
    ],
)
def test_value_keeps_its_type_when_it_is_spelled_again(text, value):
    parsed = parse_assignments("--setting", [f"name={text}"])
    again = parse_assignments("--setting", spell_assignments(parsed))
    assert repr(parsed) == repr(again) == repr({"name": value})


def test_spaces_around_names_and_values_are_trimmed():
    parsed = parse_assignments("--setting", ["lr = 0.5", " optimizer = sgd "])
    assert parsed == {"lr": 0.5, "optimizer": "sgd"}


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("sgd lr=0.5", "repeat --setting"),
        ("0.1,seed=0", "repeat --setting"),
        ("None", "null"),
        ("(0.9,0.999)", "brackets"),
        ("'sgd'", "omit"),
        ("2024_01_05", "20240105"),
        ("007", "number 7"),
    ],
)
def test_likely_mistake_warns_unless_it_is_quoted(text, named):
    [warning] = misread_settings([f"name={text}"])
    assert warning.code == "SuspiciousSetting"
    assert named in warning.message
    assert misread_settings([f'name="{text}"']) == []


@pytest.mark.parametrize("text", ["0", "0.01", "10_000", "none", "two words", "data/lr=1", ""])
def test_ordinary_value_does_not_warn(text):
    assert misread_settings([f"name={text}"]) == []


@pytest.mark.parametrize(
    ("typed", "recorded", "repeats"),
    [
        (["lr = 0.5", "on = False"], ["lr =0.5", "on = False"], True),
        (['end=" "', "lr = 0.5"], ["end= ", "lr =0.5"], True),
        (["lr = 0.6"], ["lr =0.5"], False),
        (["lr = 0.5"], ["lr =0.5", "seed=1"], False),
        (['seed="1"'], ["seed=1"], False),
    ],
)
def test_command_is_compared_with_an_untrimmed_record(typed, recorded, repeats):
    spelled = spell_assignments(parse_assignments("--setting", typed))
    assert repeats_untrimmed(spelled, recorded) == repeats
