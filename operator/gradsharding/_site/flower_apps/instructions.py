"""Carry what a strategy would send to its clients in the model's ``config.json``.

``spec.trainerSettings`` is too small for the arrays' names, and turns 1.0 into 1. In a secure series,
``modelDigest`` pins this file, so all sites get the same.
"""

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from gradsharding._shared.documents.shapes import (
    DocumentError,
    list_of,
    nullable,
    record,
    scalar,
    text,
)
from gradsharding._site.flower_apps.project import Config
from gradsharding._site.joining.errors import SetupError

CONFIG_FILE = "config.json"
TRAIN = "train"
EVALUATE = "evaluate"
REPLIES = "GRADSHARDING_FLOWER_REPLIES"
"""The variable by which a trial tells its sites where to leave their replies for the strategy."""
KEEPS_ARRAYS = "GRADSHARDING_FLOWER_REPLY_ARRAYS"
"""Set if the strategy needs the arrays of those replies, and not only their metrics."""

_ROUND_NAME = re.compile(r"(?i)(server|current|global)?[-_]?(round|rnd)[-_]?(num|number|id)?")
_BYTES = "$bytes"
_CONFIG = scalar("an object", lambda value: isinstance(value, dict))
_FIELDS = {
    "run_id": text,
    "names": list_of(text),
    "is_legacy": scalar("true or false", lambda value: isinstance(value, bool)),
    "arrays_key": text,
    "config_key": text,
    "weight_key": text,
    TRAIN: list_of(_CONFIG),
    EVALUATE: list_of(nullable(_CONFIG)),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Instructions:
    """All that a site needs to build its messages.

    Attributes:
        run_id: Random, so that sites keep no state from an earlier series at the same prefix.
        names: The arrays in the app's order. A model file sorts them.
        is_legacy: Whether the strategy talks to a ``NumPyClient``, whose records have fixed names.
        arrays_key: The name of a message's array record.
        config_key: The name of its config record.
        weight_key: The metric that weights a reply.
        train: The config of each round, from round 1.
        evaluate: The config with which clients score each round's model, or None if they do not.
    """

    run_id: str
    names: list[str]
    is_legacy: bool
    arrays_key: str
    config_key: str
    weight_key: str
    train: list[Config | None]
    evaluate: list[Config | None]

    def config(self, kind: str, number: int) -> Config | None:
        """Return a round's config. Rounds that were added later repeat the last, but count on."""
        configs = self.train if kind == TRAIN else self.evaluate
        if number < 1 or not configs:
            return None
        if number <= len(configs):
            return configs[number - 1]
        last = configs[-1]
        if last is None:
            return None
        return last | {name: number for name in last if _counts_rounds(name, configs)}

    def write(self, folder: Path) -> None:
        """Write the file into a model's folder."""
        document = json.dumps({"flower": asdict(self)}, default=lambda data: {_BYTES: data.hex()})
        (folder / CONFIG_FILE).write_bytes(document.encode())


def read_instructions(folder: Path) -> Instructions:
    """Read the file in a model's folder. Raises SetupError."""
    file = folder / CONFIG_FILE
    try:
        found = json.loads(file.read_bytes(), object_hook=_decode_bytes)["flower"]
        fields = {name: found[name] for name in _FIELDS}
        record(_FIELDS)(fields)
    except FileNotFoundError, DocumentError, ValueError, KeyError, TypeError, RecursionError:
        raise SetupError(
            f"the model's {file} is missing or does not describe a Flower app. The coordinator "
            "must create the series with gradsharding init --flower."
        ) from None
    return Instructions(**fields)


def with_settings(config: Config, settings: Mapping[str, Any]) -> Config:
    """Let the series' ``trainerSettings`` override a config. A float stays a float."""
    merged = dict(config)
    for name, value in settings.items():
        has_lost_type = type(value) is int and isinstance(config.get(name), float)
        merged[name] = float(value) if has_lost_type else value
    return merged


def node_id(site: str) -> int:
    """Return the number by which both the ServerApp and the ClientApp know a site."""
    return int.from_bytes(hashlib.sha256(site.encode()).digest()[:7])


def are_unnamed(names: Iterable[str]) -> bool:
    """Check whether these are the names that Flower gives to a list of arrays."""
    return all(name.isdecimal() for name in names)


def _counts_rounds(name: str, configs: list[Config | None]) -> bool:
    if not _ROUND_NAME.fullmatch(name):
        return False  # A value such as the number of epochs may equal the first rounds' numbers.
    numbered = enumerate(configs, 1)
    return all(config is None or config.get(name) == number for number, config in numbered)


def _decode_bytes(entries: Config) -> Config | bytes:
    return bytes.fromhex(entries[_BYTES]) if entries.keys() == {_BYTES} else entries
