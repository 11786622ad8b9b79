"""Validate the arguments of SDK functions and commands."""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from gradsharding._coordinator.planning.inputs.noise import MIN_SECRET_BYTES
from gradsharding._shared.documents.invitation import Invitation
from gradsharding._shared.documents.urls import UrlSet, read_file
from gradsharding.api.fields import describe_value
from gradsharding.api.spec import RoundSpec
from gradsharding.api.validation import Rule
from gradsharding.errors import GradsShardingError, ResourceError

VARIABLE = "GRADSHARDING_NOISE_SECRET"


class UsageError(GradsShardingError, ValueError):
    """An argument is invalid or conflicts with another one. The message names the argument."""


class InsecureStore(UsageError):
    """Sites are not given access, because the store would expose their updates."""

    def __init__(self, fault: str, *, is_cli: bool) -> None:
        override = "--insecure" if is_cli else "insecure=True"
        super().__init__(f"No URLs were issued, because {fault}. To accept that, pass {override}.")


def check_text(name: str, value: object, rules: Sequence[Rule] = ()) -> None:
    """Raise UsageError unless the value is None or a string that satisfies the rules.

    A string is never quoted, because a malformed endpoint may contain a password.
    """
    if value is None:
        return
    if not isinstance(value, str):
        raise UsageError(f"{name} must be a string, not {describe_value(value)}.")
    for rule in rules:
        if not rule.holds(value):
            raise UsageError(f"{name} {rule.description}.")


def check_range(name: str, value: object, low: float, high: float) -> None:
    """Raise UsageError unless the value is a number within inclusive bounds."""
    if not isinstance(value, int | float) or not low <= value <= high:
        raise UsageError(f"{name} must be from {low} to {high}, not {describe_value(value)}.")


def optional_path(name: str, value: object) -> Path | None:
    """Convert a value to a Path unless it is None. Raises UsageError."""
    if value is not None and not isinstance(value, str | os.PathLike):
        raise UsageError(f"{name} must be a path, not {describe_value(value)}.")
    return None if value is None else Path(value)


def check_url_file(file: Path) -> None:
    """Raise UsageError if a file holds anything but an invitation or a URL file."""
    if not file.is_file() or not file.stat().st_size:
        return
    for parse in (Invitation.from_json, UrlSet.from_json):
        with suppress(ResourceError):
            parse(read_file(file), str(file))
            return
    raise UsageError(
        f"{file} exists, and is neither an invitation nor a URL file: move it, or choose another "
        "destination."
    )


def check_callback(name: str, value: object) -> None:
    """Raise UsageError unless the value is None or callable."""
    if value is not None and not callable(value):
        raise UsageError(f"{name} must be callable, not {describe_value(value)}.")


def require_posix(function: str) -> None:
    """Raise UsageError on Windows, where the header parser cannot poll its pipe."""
    if sys.platform == "win32":
        raise UsageError(f"{function} is not supported on Windows. Use Linux or WSL 2.")


def secret_for(spec: RoundSpec, given: str | None = None) -> bytes | None:
    """Return the given secret, else the environment's, else the one in the resource's file.

    Returns None if the round adds no noise. Raises ResourceError if the secret is missing or too
    short.
    """
    check_text("noise_secret", given)
    if spec.aggregation.noise is None:
        return None
    source = "noise_secret"
    name = spec.aggregation.noise.secret_name
    if given is None:
        source = VARIABLE
        given = os.environ.get(VARIABLE, "")
        if not given.strip() and name is not None and name in spec.secrets:
            source = f"key noise of Secret {name}"
            given = spec.secrets.require(name, "noise")
    secret = given.strip().encode()
    if len(secret) < MIN_SECRET_BYTES:
        problem = f"has {len(secret)} characters" if secret else "is not set"
        raise ResourceError(
            f"spec.aggregation.noise requires a secret of at least {MIN_SECRET_BYTES} characters "
            f"in {source}, which {problem}. Generate one with `openssl rand -hex 32`, store it, "
            "and keep it private"
        )
    return secret
