"""Make a ClientApp the trainer and the scorer of a site."""

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gradsharding._shared.documents.evaluation import evaluated_model
from gradsharding._site.federation.secure.carried_state import carried_state_warning
from gradsharding._site.flower_apps import internals
from gradsharding._site.flower_apps.arrays import to_record
from gradsharding._site.flower_apps.client import Node, reply_metrics, reply_weights
from gradsharding._site.flower_apps.instructions import (
    EVALUATE,
    TRAIN,
    Instructions,
    read_instructions,
    with_settings,
)
from gradsharding._site.flower_apps.project import SERVER_SCORES, Config, FlowerApp, spell_config
from gradsharding._site.flower_apps.replies import keep_reply
from gradsharding._site.flower_apps.state import CallState
from gradsharding._site.joining.errors import SetupError, TrainerFailed
from gradsharding._site.joining.events import Notice, Problem
from gradsharding._site.joining.finished_update import FinishedUpdate
from gradsharding._site.joining.functions import write_result
from gradsharding._site.joining.trainer import NoUpdate, Scores, Task
from gradsharding._site.joining.weights import Weights, value_samples
from gradsharding._site.model_files.filesystem import remove_path
from gradsharding._site.model_files.mapped import load
from gradsharding.api.pointer import Validation
from gradsharding.errors import UpdateError
from gradsharding.formats.header import listed
from gradsharding.formats.metadata.metrics import validated
from gradsharding.formats.selection import TensorPatterns
from gradsharding_reducer.task import DELTAS

_POLL_SECONDS = 0.05
_STATE_DISCARDED = (
    "context.state starts empty again, because the series has gone back or this site's last "
    "secure round was not confirmed"
)


class FlowerSite:
    """A ``Trainer`` and ``Scorer``. ``before_call`` seeds the app's generators."""

    def __init__(self, app: FlowerApp, site: str, before_call: Callable[[], None]) -> None:
        self._name = app.client
        self._site = site
        self._node = Node(app, site)
        self._before_call = before_call
        self._warnings: set[str] = set()

    def __str__(self) -> str:
        return self._name

    def train(self, task: Task) -> FinishedUpdate | NoUpdate:
        """Send the round's train message, and write the reply as the update."""
        if task.assignment.content == DELTAS:
            raise SetupError("a ClientApp returns weights, but the series asks trainers for deltas")
        instructions = read_instructions(task.workspace.model_folder)
        number = task.assignment.round
        path = task.workspace.update
        remove_path(path)
        model = _model(task, instructions)
        rules = task.pointer.validation or Validation()
        patterns = TensorPatterns(rules.include, rules.exclude)
        reply = self._send(task, TRAIN, number, model, instructions)
        try:
            metrics, weight = reply_metrics(reply, TRAIN, instructions)
            if weight == 0:
                return NoUpdate.NO_EXAMPLES
            weights = reply_weights(reply, model, patterns.takes)
        except UpdateError as error:
            raise TrainerFailed(f"the ClientApp's reply is invalid: {error}") from None
        omitted = {name: array for name, array in model.items() if name not in weights}
        _omitted_names(task, TRAIN, instructions).save("\n".join(omitted).encode())
        returned = {name: array for name, array in model.items() if name in weights}
        write_result(task, self._name, weights | omitted, weight, value_samples(returned))
        self._keep(task, reply, TRAIN, number)
        return FinishedUpdate(path, self._numbers(task, metrics, "update"))

    def score(self, task: Task, timeout_seconds: float) -> Scores:  # noqa: ARG002
        """Send an evaluate message if the strategy would. As in Flower, a failure only warns."""
        assert task.pointer.evaluation is not None  # or no score would be due
        model_number = evaluated_model(task.pointer.evaluation)
        # Flower's clients never score the initial model, so they take it for that of round 1.
        number = 1 if task.pointer.only_scores else model_number
        instructions = read_instructions(task.workspace.model_folder)
        metrics: Config = {}
        weight = 0
        if instructions.config(EVALUATE, number) is not None:
            model = _model(task, instructions)
            try:
                reply = self._send(task, EVALUATE, number, model, instructions)
                metrics, weight = reply_metrics(reply, EVALUATE, instructions)
            except TrainerFailed as error:
                task.on_event(Problem(f"no evaluation: {error}", error.__cause__))
            except UpdateError as error:
                task.on_event(Problem(f"no evaluation: the ClientApp's reply is invalid: {error}"))
        scores = _server_scores(model_number)
        if weight > 0:
            self._keep(task, reply, EVALUATE, number)
            scores = metrics | scores  # If there are too many, main() still gets the server's.
        return Scores(self._numbers(task, scores, "evaluation"), weight or None, may_be_empty=True)

    def _send(
        self, task: Task, kind: str, number: int, model: Weights, instructions: Instructions
    ) -> Any:
        config = with_settings(instructions.config(kind, number) or {}, task.assignment.settings)
        spelled = spell_config(config) or "empty"
        task.on_event(Notice(f"the coordinator's {kind} config for round {number}: {spelled}"))
        omitted = set(_omitted_names(task, kind, instructions).load().splitlines())
        sent = {name: array for name, array in model.items() if name.encode() not in omitted}
        content = _content(kind, sent, config, instructions)
        state = _call_state(task, kind, instructions.run_id)
        context = self._node.context(self._restore(task, state))
        node_config = context.node_config  # The app may replace it.
        self._before_call()
        reply = self._node.call(kind, number, content, context, instructions.is_legacy)
        if node_config.warning is not None:
            self._warn_once(task, node_config.warning)
        state.save(internals.serialize_state(context.state))
        if context.state and task.pointer.roster is not None:
            self._warn_once(task, carried_state_warning("context.state"))
        return reply

    def _keep(self, task: Task, reply: Any, kind: str, number: int) -> None:
        try:
            keep_reply(reply, kind, number, self._site)
        except (OSError, ValueError, SetupError) as error:
            self._warn_once(task, f"cannot keep the {kind} reply for the strategy: {error}")

    def _restore(self, task: Task, state: CallState) -> Any:
        data = state.load()
        if data and task.assignment.reset_state:
            task.on_event(Problem(_STATE_DISCARDED))
            data = b""
        try:
            return internals.parse_state(data)
        except Exception as error:  # noqa: BLE001 - Protobuf's errors have no narrower base
            raise SetupError(
                f"the app's context.state in {state.folder} is damaged ({error}): restore that "
                "folder, or delete it to continue with an empty state"
            ) from None

    def _numbers(self, task: Task, metrics: Config, subject: str) -> dict[str, float]:
        valid, warnings = validated(metrics, subject, task.pointer.best_metric)
        for warning in warnings:
            self._warn_once(task, warning.message)
        return valid

    def _warn_once(self, task: Task, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            task.on_event(Problem(message))


def _call_state(task: Task, kind: str, identity: str) -> CallState:
    # The final model is scored as if a further round began, because one may be added.
    open_round = task.assignment.round + int(task.pointer.has_ended)
    return CallState(task.workspace.folder, identity, open_round, trains=kind == TRAIN)


def _omitted_names(task: Task, kind: str, instructions: Instructions) -> CallState:
    """Return the record of the arrays that the site's last reply omitted, one name per line.

    Flower's later messages lack them. Ours must too, or initial values would replace a site's own.
    """
    return _call_state(task, kind, f"{instructions.run_id}/omitted")


def _model(task: Task, instructions: Instructions) -> Weights:
    """Map the downloaded model in the app's order, because apps read even named arrays by position."""
    path = task.assignment.model
    stored = {} if path is None else load(path)
    if missing := [name for name in instructions.names if name not in stored]:
        raise SetupError(
            f"the model lacks the app's arrays {listed(missing)}. If the series excludes them, "
            "join it from its first round with --keep-local."
        )
    return {name: stored[name] for name in instructions.names}


def _content(kind: str, model: Weights, config: Config, instructions: Instructions) -> Config:
    arrays_key = instructions.arrays_key
    config_key = instructions.config_key
    if instructions.is_legacy:
        arrays_key, config_key = internals.legacy_keys(kind)
    try:
        record = internals.records.ConfigRecord(config)
    except TypeError as error:
        raise SetupError(
            f"Flower rejects the round's config: {error} Correct spec.trainerSettings."
        ) from None
    return {arrays_key: to_record(model), config_key: record}


def _server_scores(number: int) -> Config:
    """In a trial, pass on the results of ``evaluate_fn``: a series has one set of scores per model."""
    folder = os.environ.get(SERVER_SCORES)
    if not folder:
        return {}
    file = Path(folder, f"{number}.json")
    while not file.exists():  # Only secure sites get here first. A failed trial stops them.
        time.sleep(_POLL_SECONDS)
    scores = json.loads(file.read_bytes()) or {}
    return {f"server_{name}": value for name, value in scores.items()}
