"""Describe a function by its code and constants, and compare two such descriptions.

``taking.py`` takes the fingerprint of a function, ``of_job.py`` those of a job's functions, and
``versions.py`` keeps them in the trial's folder.
"""

import re
from dataclasses import dataclass, field

ITSELF = "its code"
"""The name of the function's own part."""
PYTHON = "the Python version"
"""A part too, because bytecode can be compared only within one version."""

_SEED = re.compile(r"seed|random_state", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """A summary of a function's code. It is empty for a command that names no Python file.

    Attributes:
        parts: The function, and the functions, classes and constants that it uses, by the names in
            its code. Integers are spelled out. The rest are digests, since a string may be a secret.
        full_parts: The same, with the attributes that were set outside a constructor. They are
            kept apart, because a trial from 0.5.0 can be compared only by its ``parts``.
    """

    parts: dict[str, str] = field(default_factory=dict)
    full_parts: dict[str, str] = field(default_factory=dict)

    def differences(self, other: Fingerprint) -> list[str]:
        """Name the parts that differ."""
        if bool(self.parts) != bool(other.parts):
            return [ITSELF]
        if self.parts.get(PYTHON) != other.parts.get(PYTHON):
            return [PYTHON]
        both_are_full = self.full_parts and other.full_parts
        ours = self.full_parts if both_are_full else self.parts
        theirs = other.full_parts if both_are_full else other.parts
        # A part that only one has comes with other code, or is data that has grown or shrunk.
        return [name for name, part in ours.items() if theirs.get(name, part) != part]

    def holds_seed(self, name: str, seed: object) -> bool:
        """Whether a part is an integer with the name of a seed, or the value of the trial's."""
        part = self.full_parts.get(name) or self.parts.get(name, "")
        values = part.split()  # An object's attribute may also have its class's default.
        if not values or not all(value.isdigit() for value in values):
            return False
        return part == str(seed) or _SEED.search(name) is not None
