"""Describe one round to a trainer.

In a secure series, the masks cover every field that is not marked as differing by site, so they
cancel only among sites whose trainers were told the same. A new field is covered without further
work. It should default to None, which is left out, so that it does not change existing contexts.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any

from gradsharding_reducer.document import canonical_json

if TYPE_CHECKING:
    from pathlib import Path

    from gradsharding.api.pointer import Pointer

_DIFFERS_BY_SITE = {"differs_by_site": True}
"""Each field with this mark is a way to treat sites differently: list it in the threat model."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """Everything that the coordinator tells a trainer about one round.

    Attributes:
        round: The number of the round.
        rounds: The number of the series' last round.
        content: What the update must hold: ``Weights`` or ``Deltas``.
        deadline: When to finish training, as a time of this machine's ``time.time``, or None.
        model: Where ``download`` put the round's model, or None before that.
        config_folder: Where ``download`` was asked to put the model's config files, or None.
        reset_state: The trainer must discard what it has learned, such as its optimizer's state,
            because the series has gone back, or the site's last secure round was not confirmed. No
            other site is known to have got the same.
        model_name: In a secure series, the file name that the coordinator gave the model.
        model_sha256: In a secure series, the hash of the downloaded model.
        config_sha256: In a secure series, the name and hash of each downloaded config file.
        settings_json: ``settings`` as canonical JSON, or None if the round has none.
    """

    round: int
    rounds: int
    content: str
    deadline: float | None = field(default=None, metadata=_DIFFERS_BY_SITE)
    model: Path | None = field(default=None, metadata=_DIFFERS_BY_SITE)
    config_folder: Path | None = field(default=None, metadata=_DIFFERS_BY_SITE)
    reset_state: bool = field(default=False, metadata=_DIFFERS_BY_SITE)
    model_name: str | None = None
    model_sha256: str | None = None
    config_sha256: tuple[tuple[str, str], ...] | None = None
    settings_json: str | None = None

    @property
    def settings(self) -> dict[str, Any]:
        """The round's ``spec.trainerSettings``, which may be empty. The coordinator chose them.

        Each use returns a new copy, so a trainer cannot change what a secure round's masks cover.
        """
        return dict(json.loads(self.settings_json or "{}"))


def assignment_for(pointer: Pointer) -> Assignment:
    """Return the part of an assignment that follows from the pointer alone."""
    settings = pointer.trainer_settings
    settings_json = canonical_json(settings).decode() if settings else None
    return Assignment(pointer.round, pointer.rounds, pointer.content, settings_json=settings_json)


def shared_values(assignment: Assignment) -> dict[str, Any]:
    """Return the values that must be the same at every site of a secure round, by field name."""
    names = [item.name for item in fields(assignment) if item.metadata != _DIFFERS_BY_SITE]
    values = {name: getattr(assignment, name) for name in names}
    return {name: value for name, value in values.items() if value is not None}
