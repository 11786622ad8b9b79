"""Read and spell the ``NAME=VALUE`` form in which a trial records its parameters and settings."""

import json
from collections.abc import Mapping
from contextlib import suppress

_WORDS = {"true": True, "false": False, "null": None}
JSON_OPENINGS = ("[", "{", '"')


def spell_assignments(values: Mapping[str, object]) -> list[str]:
    """Return the arguments that give these values, in one spelling and order for comparisons."""
    return [f"{name}={_spell_value(values[name])}" for name in sorted(values)]


def as_in_file(assignment: str) -> str:
    """Spell an assignment as a series file reads it. A Flower strategy's 1.0 becomes 1 there."""
    name, _, text = assignment.partition("=")
    return f"{name}={_spell_value(parse_value(text))}"


def names_in(assignments: list[str]) -> set[str]:
    """Return the names that are assigned."""
    return {assignment.partition("=")[0] for assignment in assignments}


def repeats_untrimmed(spelled: list[str], recorded: list[str]) -> bool:
    """Whether the assignments repeat those of a release that kept the spaces around ``=``."""
    readings = set()
    for argument in recorded:
        name, _, text = argument.partition("=")
        with suppress(ValueError, RecursionError):
            readings.update(spell_assignments({name.strip(): parse_value(text.strip())}))
        # The record does not tell whether the value's spaces were in quotes.
        if text != text.strip():
            readings.update(spell_assignments({name.strip(): text}))
    return len(spelled) == len(recorded) and readings.issuperset(spelled)


def parse_value(text: str) -> object:
    """Read JSON, a number or plain text. Raises ValueError for text that only starts like JSON."""
    # Python's False must not become text, which a trainer would take for true.
    if text.lower() in _WORDS:
        return _WORDS[text.lower()]
    if text.startswith(JSON_OPENINGS):
        return json.loads(text, parse_float=_parse_float)
    with suppress(ValueError):
        return int(text)
    with suppress(ValueError):
        return _parse_float(text)
    return text


def _parse_float(text: str) -> float:
    """Read 1.0 as 1, as in a resource file."""
    number = float(text)
    return int(number) if number.is_integer() else number


def _spell_value(value: object) -> str:
    with suppress(ValueError):
        if isinstance(value, str) and parse_value(value.strip()) == value:
            return value
    return json.dumps(value, ensure_ascii=False, sort_keys=True)
