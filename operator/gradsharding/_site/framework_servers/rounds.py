"""Build and run the rounds of one framework job."""

import json
import logging
import os
import secrets
import shlex
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from gradsharding._site.framework_servers.models import fetch, send
from gradsharding._site.transport.connection.store import Store
from gradsharding.api.series import KIND, parse_series
from gradsharding.api.spec import API_VERSION
from gradsharding.errors import ModelWarning, ResourceError, RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.stored import read_reason
from gradsharding.formats.unnamed import unnamed_warning
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.custom import Custom

COMMAND = ("gradsharding", "run")
_MAX_ROUNDS = 1_000_000
_log = logging.getLogger(__name__)


class Location(Protocol):
    """A ``Place``, whose module is a layer above ``_site`` and cannot move."""

    @property
    def endpoint(self) -> str | None: ...
    @property
    def bucket(self) -> str: ...
    @property
    def style(self) -> str: ...
    def open(self) -> Store: ...


class Rounds:
    """The rounds of one job. Each round starts from the output of the last successful one.

    Rounds run in a subprocess, so they share neither memory nor libraries with the framework. The
    constructor sends no requests to the store.

    Args:
        name: The prefix of the rounds' names.
        place: The bucket.
        folder: A key prefix. Each instance creates its own folder under it.
        initial_model: The key of a stored model, or None to upload one with ``begin``.
        aggregation: A round's ``spec.aggregation``.
        function: A round's ``spec.function``.
        min_updates: A round with fewer valid updates fails.
        command: The program that runs a round, as arguments or as one command line.
        warn: Logs a message about an invalid update, and each distinct warning of the rounds once.

    Raises:
        ResourceError: The round settings are invalid.
        StoreRefused: The endpoint is invalid, or no credentials were found.
    """

    def __init__(
        self,
        name: str,
        place: Location,
        folder: str,
        initial_model: str | None,
        aggregation: Mapping[str, Any],
        function: Mapping[str, Any],
        min_updates: int,
        command: Sequence[str],
        *,
        warn: Callable[[str], object] | None = None,
    ) -> None:
        if aggregation.get("method") == Custom.name:
            raise ResourceError(
                f"aggregation.method {Custom.name} is not supported with Flower or NVFlare: choose "
                "a built-in method, or run a series with gradsharding run --method"
            )
        folder = f"{folder.strip('/')}/{secrets.token_hex(6)}"
        self.store = place.open()
        self.model = initial_model or f"{folder}/initial.safetensors"
        """The key of the current model."""
        self.names: list[str] = []
        """The array names in the order given to ``begin``; empty if it was not called."""
        self._folder = folder
        self._command = tuple(shlex.split(command) if isinstance(command, str) else command)
        self._last: int | None = None
        self._warn = warn or _log.warning
        self._warned: set[ModelWarning] = set()
        bucket = place.bucket
        output = {"bucket": bucket, "key": f"{folder}/{{round}}/model.safetensors"}
        updates: dict[str, Any] = {
            "bucket": bucket,
            "prefix": f"{folder}/{{round}}/updates/",
            "minCount": min_updates,
        }
        self._aggregation = aggregation = dict(aggregation)
        method = METHODS.get(str(aggregation.get("method", "")))
        if method is not None:
            if method.vectors:
                output["statePrefix"] = f"{folder}/{{round}}/state/"
            if not method.takes_weights:
                aggregation.setdefault("weighting", "Uniform")
            if method.most_updates is not None:
                updates["maxCount"] = method.most_updates
        store = {"region": self.store.region, "addressingStyle": place.style}
        if place.endpoint is not None:
            store["endpoint"] = place.endpoint
        template = {
            "store": store,
            "updates": updates,
            "aggregation": aggregation,
            "output": output,
            "function": dict(function),
        }
        self._series = parse_series(
            {
                "apiVersion": API_VERSION,
                "kind": KIND,
                "metadata": {"name": name},
                "spec": {
                    "rounds": _MAX_ROUNDS,
                    "firstRound": 0,
                    "initialModel": {"key": self.model},
                    "template": template,
                },
            }
        )

    def begin(self, arrays: Mapping[str, Any]) -> None:
        """Upload the initial model. Raises UpdateError and StoreError."""
        self.names = list(arrays)
        if (warning := unnamed_statistics(arrays, self._aggregation)) is not None:
            self._report(warning)
        send(self.store, self.model, arrays, 1)

    def download(self) -> dict[str, Any]:
        """Download the current model with ``fetch``. Raises UpdateError and StoreError."""
        return fetch(self.store, self.model, self.names)

    def updates(self, number: int) -> str:
        """Return the key prefix of a round's updates."""
        return f"{self._folder}/{number}/updates/"

    def run(self, number: int, arrived: int) -> set[str]:
        """Run a round on the stored updates, and make its output the current model.

        Args:
            number: The round's number.
            arrived: How many updates clients reported. At least half of them, and
                ``min_updates``, must be valid.

        Returns:
            The keys of the updates that the output does not include.

        Raises:
            RoundFailed: The round failed.
            ResourceError: The command cannot be run.
        """
        resource = self._series.manifest(number, self._last)
        updates = resource["spec"]["updates"]
        half = min((arrived + 1) // 2, updates.get("maxCount", arrived))
        updates["minCount"] = max(updates["minCount"], half)
        with tempfile.TemporaryDirectory(prefix="gradsharding-") as folder:
            file = Path(folder, "round.json")  # JSON is valid YAML
            file.write_text(json.dumps(resource))
            result = self._run([*self._command, str(file), "--no-wait", "--json"])
        self._last = number
        self.model = resource["spec"]["output"]["key"]
        for row in result.get("warnings", ()):
            self._report(ModelWarning.from_json(row))
        for name in ("rejected", "excluded"):
            for row in result["updates"].get(name, ()):
                self._warn(f"round {number} {name} {row['key']!r}: {row['reason']}")
        others = ("rejected", "excluded", "unchosen", "surplus")
        return {row["key"] for name in others for row in result["updates"].get(name, ())}

    def _report(self, warning: ModelWarning) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            self._warn(f"{warning.code}: {warning.message}")

    def _run(self, command: Sequence[str]) -> dict[str, Any]:
        """Run the command and return its JSON result. Raises RoundFailed."""
        # Frameworks put their own libraries and apps on PYTHONPATH.
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        try:
            done = subprocess.run(  # noqa: S603
                command, env=environment, stdout=subprocess.PIPE, check=False
            )
        except OSError as error:
            raise ResourceError(
                f"cannot run the command {command[0]!r} ({error.strerror}): pass its path in "
                "command=, or run pip install '.[operator]' in the checkout"
            ) from None
        try:
            result: dict[str, Any] = json.loads(done.stdout)
            if done.returncode == 0:
                return result
            reason = read_reason(str(result["reason"]))
            message = str(result["message"])
        except ValueError, KeyError, TypeError:
            reason = Reason.INTERNAL_ERROR
            message = f"{' '.join(command[:2])} exited with {done.returncode} and gave no reason"
        raise RoundFailed(reason, message)


def unnamed_statistics(
    arrays: Mapping[str, Any], aggregation: Mapping[str, Any]
) -> ModelWarning | None:
    """Return a warning if a server optimizer or noise may treat statistics as parameters."""
    method = METHODS.get(str(aggregation.get("method", "")))
    is_affected = (method is not None and method.needs_base) or aggregation.get("noise")
    if not is_affected or aggregation.get("buffers") is not None:
        return None
    return unnamed_warning({name: getattr(array, "shape", ()) for name, array in arrays.items()})
