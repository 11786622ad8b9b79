"""Run a command as a site's trainer or scorer."""

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from math import floor
from pathlib import Path

from gradsharding._shared.documents.status_notice import SiteState
from gradsharding._shared.text import format_bytes
from gradsharding._site.federation.assignment import Assignment
from gradsharding._site.joining.command.process import describe_status, run_trainer
from gradsharding._site.joining.command.run_files import RunFiles, TrainingFiles
from gradsharding._site.joining.command.trainer_output import read_evaluation, read_metrics
from gradsharding._site.joining.errors import TrainerCrashed, TrainerFailed
from gradsharding._site.joining.events import Problem
from gradsharding._site.joining.finished_update import FinishedUpdate
from gradsharding._site.joining.trainer import NoUpdate, Scores, Task
from gradsharding._site.model_files.file_errors import retry_if_stale
from gradsharding.api.pointer import Model

_KILLED = (-9, 128 + 9)
"""The status after SIGKILL, also as a shell reports it."""


@dataclass(frozen=True, slots=True)
class CommandTrainer:
    """The command of ``--exec``: as the user wrote it, and split into arguments."""

    text: str
    arguments: Sequence[str]

    def __str__(self) -> str:
        return self.text

    def train(self, task: Task) -> FinishedUpdate | NoUpdate:
        """Run the command until it exits or the round closes."""
        files = retry_if_stale(partial(TrainingFiles, task.workspace), task.workspace.folder)
        retry_if_stale(partial(files.write_settings, task.assignment), files.settings)
        environment = trainer_environment(task.assignment, files)
        status = run_trainer(self.arguments, environment, task.is_needed, task.poll_seconds)
        if status is None:
            return NoUpdate.STOPPED
        if status:
            outcome = describe_status(status)
            hint = _lack_of_space(task.workspace.folder, task.pointer.model)
            crash = TrainerCrashed(
                f"the trainer exited with {outcome} in round {task.pointer.round}{hint}"
            )
            if status in _KILLED:
                crash.state = SiteState.KILLED
            elif hint:
                crash.state = SiteState.DISK_FULL
            raise crash
        return _collect(task, files)


@dataclass(frozen=True, slots=True)
class CommandScorer:
    """The command of ``--evaluate``."""

    arguments: Sequence[str]

    def score(self, task: Task, timeout_seconds: float) -> Scores | None:
        """Run the command until it exits or the timeout expires."""
        files = retry_if_stale(partial(RunFiles, task.workspace), task.workspace.folder)
        retry_if_stale(partial(files.write_settings, task.assignment), files.settings)
        status = run_trainer(
            self.arguments,
            trainer_environment(task.assignment, files),
            task.is_needed,
            task.poll_seconds,
            option="--evaluate",
            timeout_seconds=timeout_seconds,
        )
        if status is None:
            return None
        if status:
            raise TrainerCrashed(f"the evaluation command exited with {describe_status(status)}")
        file = files.collect_metrics()
        metrics, count, problems = read_evaluation(file, task.pointer.best_metric)
        if not metrics:
            raise TrainerFailed("; ".join(problems))
        for problem in problems:
            task.on_event(Problem(problem))
        return Scores(metrics, count)


def _collect(task: Task, files: TrainingFiles) -> FinishedUpdate:
    """Return what a successful trainer wrote. Raises TrainerFailed unless it is one update."""
    written = files.collect_updates()
    if not written:
        raise TrainerFailed(
            f"the trainer did not write GRADSHARDING_UPDATE or {task.workspace.update} "
            f"in round {task.pointer.round}. If it uses Site or federate, run it without join"
        )
    if len(written) > 1:
        names = " and ".join(map(str, written))
        raise TrainerFailed(f"the trainer wrote {names}: have it write only GRADSHARDING_UPDATE")
    metrics, problems = read_metrics(files.collect_metrics(), task.pointer.best_metric)
    for problem in problems:
        task.on_event(Problem(problem))
    return FinishedUpdate(written[0], metrics)


def _lack_of_space(folder: Path, model: Model | None) -> str:
    """Return a hint for a crashed trainer's message if an update may not fit on the disk."""
    free = shutil.disk_usage(folder).free
    if model is None or free >= model.bytes:
        return ""
    return (
        f"; {folder} has only {format_bytes(free)} free, "
        f"and an update of the whole model needs {format_bytes(model.bytes)}"
    )


def trainer_environment(assignment: Assignment, files: RunFiles) -> dict[str, str]:
    """Return the variables that describe a round. Only ``assignment`` comes from the coordinator."""
    deadline = assignment.deadline
    return {
        "GRADSHARDING_MODEL": _absolute(assignment.model),
        "GRADSHARDING_MODEL_DIR": _absolute(assignment.config_folder),
        "GRADSHARDING_UPDATE": _absolute(files.update),
        "GRADSHARDING_METRICS": _absolute(files.metrics),
        "GRADSHARDING_SETTINGS": _absolute(files.settings),
        "GRADSHARDING_ROUND": str(assignment.round),
        "GRADSHARDING_ROUNDS": str(assignment.rounds),
        "GRADSHARDING_CONTENT": assignment.content,
        "GRADSHARDING_DEADLINE": "" if deadline is None else str(floor(deadline)),
        "GRADSHARDING_RESET_STATE": "1" if assignment.reset_state else "",
    }


def _absolute(path: Path | None) -> str:
    # Trainers such as Hydra's change their working directory.
    return "" if path is None else str(path.absolute())
