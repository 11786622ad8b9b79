"""Parse the ``NAME=VALUE`` arguments of ``--parameter`` and ``--setting``."""

import re
from collections.abc import Iterable
from typing import Any

import typer

from gradsharding._tools.trials.assignments import JSON_OPENINGS, parse_value
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

_LIKELY_MISTAKES = {
    r".*[\s,;][\w.-]+\s*=.*": "repeat --setting for each name",
    r"None": "write null for no value",
    r"\(.*\)": "write a list in brackets, as in [0.9,0.999]",
    r"'.*'": "omit the single quotes",
}
"""Patterns of values that are read as text, each with its fix."""
_LABEL = re.compile(r"0\d+|\d+(_\d+)+")
"""Digits that lose their zeros or underscores as a number, such as those of a date."""
_THOUSANDS = re.compile(r"[1-9]\d{0,2}(_\d{3})+")


def parse_assignments(option: str, arguments: Iterable[str] | None) -> dict[str, Any]:
    """Return the values by name. The last of a repeated name counts. Raises BadParameter."""
    values = {}
    for argument in arguments or ():
        name, text = _split(argument)
        if not name or "=" not in argument:
            raise typer.BadParameter(f"{option} must be NAME=VALUE, not {argument!r}.")
        try:
            values[name] = parse_value(text)
        except ValueError, RecursionError:
            raise typer.BadParameter(
                f"{option} {name}: {text!r:.80} starts like JSON, but is not valid. Put text in "
                "double quotes, and the whole argument in single quotes."
            ) from None
    return values


def misread_settings(arguments: Iterable[str] | None) -> list[ModelWarning]:
    """Warn about valid arguments of ``--setting`` that are probably not read as they were meant."""
    warnings = []
    for name, text in dict(map(_split, arguments or ())).items():
        if mistake := _likely_mistake(text):
            message = (
                f"--setting {name} is read as {mistake}. If you mean the text, put it in double "
                "quotes, and the whole argument in single quotes."
            )
            warnings.append(ModelWarning(WarningCode.SUSPICIOUS_SETTING, message))
    return warnings


def _split(argument: str) -> tuple[str, str]:
    name, _, text = argument.partition("=")
    return name.strip(), text.strip()


def _likely_mistake(text: str) -> str | None:
    if text.startswith(JSON_OPENINGS):
        return None
    if _LABEL.fullmatch(text) and not _THOUSANDS.fullmatch(text):
        return f"the number {parse_value(text)}, not as {text!r:.80}"
    for pattern, fix in _LIKELY_MISTAKES.items():
        if re.fullmatch(pattern, text):
            return f"the text {text!r:.80}: {fix}"
    return None
