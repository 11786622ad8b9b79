"""Read a Flower app's ``pyproject.toml``, ``--run-config`` and ``--node-config``. Runs no code."""

import json
import re
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from gradsharding._shared.text import abbreviate
from gradsharding._site.joining.errors import SetupError

Config = dict[str, Any]

PARTITION = "partition-id"
PARTITION_PLACEHOLDER = "{partition-id}"
"""Stands for the site's ``partition-id`` in the other values of its node config."""
SERVER_SCORES = "GRADSHARDING_FLOWER_SCORES"
"""The variable by which a trial tells its sites where it writes the results of ``evaluate_fn``."""

_ASSIGNMENT = re.compile(r"""[^\s=]+=(?:'[^']*'|"(?:[^"\\]|\\.)*"|\S+)""")
_NEEDS_APP = (
    "Give the folder of a Flower app. For scripts that call start_server, start_client or "
    "start_simulation, use the app in examples/flower_scripts of the GradsSharding repository."
)


@dataclass(frozen=True, slots=True)
class FlowerApp:
    """An app, as the user of this machine has configured it.

    Attributes:
        server: The ServerApp, as ``MODULE:NAME``.
        client: The ClientApp, likewise.
        defaults: The run config in ``pyproject.toml``.
        overrides: The values of ``--run-config``.
    """

    folder: Path
    server: str
    client: str
    defaults: Config
    overrides: Config
    node_config: Config

    @property
    def run_config(self) -> Config:
        """A new copy of ``context.run_config``."""
        return self.defaults | self.overrides

    def at_partition(self, index: int, count: int) -> Self:
        """Return the app of a simulated site, with the values that Flower's simulator sets."""
        partition = {PARTITION: index, "num-partitions": count}
        return replace(self, node_config=_expand(partition | self.node_config))

    def arguments(self) -> list[str]:
        """Return the options that give another command this app."""
        arguments = ["--flower", str(self.folder)]
        if self.overrides:
            arguments += ["--run-config", spell_config(self.overrides)]
        if self.node_config:
            arguments += ["--node-config", spell_config(self.node_config)]
        return arguments


def read_app(folder: Path, run_config: Iterable[str], node_config: Iterable[str]) -> FlowerApp:
    """Describe the app in a folder. Raises SetupError."""
    file = folder / "pyproject.toml"
    if not file.is_file():
        raise SetupError(f"--flower: there is no file {file}. {_NEEDS_APP}")
    match _read_toml(file).get("tool"):
        case {
            "flwr": {
                "app": {"components": {"serverapp": str(server), "clientapp": str(client)}} as app
            }
        }:
            defaults = _flatten(app.get("config", {}), str(file))
        case _:
            raise SetupError(
                f"--flower: {file} must name a serverapp and a clientapp under "
                f"[tool.flwr.app.components]. {_NEEDS_APP}"
            )
    overrides = _parse_option("--run-config", run_config)
    for name in overrides:
        if name not in defaults:
            known = abbreviate(list(defaults), 12) or "none"
            raise SetupError(f"--run-config: {file} has no value {name!r}; it has {known}.")
    node = _parse_option("--node-config", node_config)
    if PARTITION in node:
        node = _expand(node)
    return FlowerApp(folder, server, client, defaults, overrides, node)


def _expand(node_config: Config) -> Config:
    """Replace the placeholder. A value that has nothing else becomes the number itself."""
    partition = node_config[PARTITION]
    expanded = dict(node_config)
    for name, value in node_config.items():
        if value == PARTITION_PLACEHOLDER:
            expanded[name] = partition
        elif isinstance(value, str):
            expanded[name] = value.replace(PARTITION_PLACEHOLDER, str(partition))
    return expanded


def spell_config(config: Mapping[str, Any]) -> str:
    """Spell values as the argument of ``--run-config``."""
    return " ".join(f"{name}={_spell(value)}" for name, value in sorted(config.items()))


def _spell(value: object) -> str:
    if isinstance(value, str | bool):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, bytes):
        return f"({len(value)} bytes)"
    return str(value)


def _parse_option(option: str, arguments: Iterable[str]) -> Config:
    config: Config = {}
    for argument in arguments:
        table = _parse_argument(option, argument)
        config |= _flatten(table, option)
    return config


def _parse_argument(option: str, argument: str) -> Config:
    if argument.endswith(".toml"):
        return _read_toml(Path(argument))
    lines = _ASSIGNMENT.sub(lambda assignment: f"{assignment[0]}\n", argument)
    if option == "--node-config":  # TOML would read the bare placeholder as a table.
        lines = lines.replace(f"={PARTITION_PLACEHOLDER}\n", f'="{PARTITION_PLACEHOLDER}"\n')
    try:
        return tomllib.loads(lines)
    except tomllib.TOMLDecodeError:
        raise SetupError(
            f"{option} must be a .toml file, or pairs such as 'lr=0.1 name=\"text\" fast=true' "
            f"with text in quotes, not {argument!r:.80}."
        ) from None


def _read_toml(file: Path) -> Config:
    try:
        return tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as error:
        raise SetupError(f"cannot read {file}: {error}.") from None


def _flatten(table: object, where: str, prefix: str = "") -> Config:
    """Join the names of nested tables with dots, as Flower does."""
    if not isinstance(table, dict):
        raise SetupError(
            f"{where}: {prefix.rstrip('.') or 'the config'} is a {type(table).__name__}, but "
            "Flower takes only tables of numbers, text and booleans."
        )
    flat: Config = {}
    for name, value in table.items():
        if isinstance(value, int | float | str):
            flat[prefix + name] = value
        else:
            flat |= _flatten(value, where, f"{prefix}{name}.")
    return flat
