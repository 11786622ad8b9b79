"""Call a Python function as a site's trainer or scorer.

It runs in the site's own process, so it cannot be stopped when its round closes.
"""

import hashlib
from collections.abc import Callable, Mapping
from contextlib import chdir
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from gradsharding.errors import UpdateError
from gradsharding.formats.metadata.metrics import validated
from gradsharding.formats.metadata.num_examples import split_num_examples
from gradsharding.joining.errors import SetupError, TrainerCrashed, TrainerFailed
from gradsharding.joining.events import Problem
from gradsharding.joining.finished_update import FinishedUpdate
from gradsharding.joining.trainer import NoUpdate, Scores, Task
from gradsharding.joining.weights import Weights, as_arrays, read_weights, write_weights
from gradsharding.model_files.filesystem import remove_path
from gradsharding_reducer.task import DELTAS, MAX_WEIGHT

_DIRECTORY = "trainer"
"""A subfolder, because the site replaces files such as ``model.safetensors`` in its own."""
_METRICS = 'a mapping such as {"loss": 0.31}'


@dataclass(frozen=True, slots=True)
class Site:
    """The second argument of ``train(weights, site)``.

    Attributes:
        name: The site's name.
        index: Its position among a trial's sites, from 0, by which to choose its data.
        count: The number of those sites. A real site has its own data, and is site 0 of 1.
        round: The number of the round, from 1.
        rounds: The number of the last round.
        settings: The round's ``spec.trainerSettings``.
        directory: A folder of this site alone, which outlasts rounds and restarts.
        deadline: When to return, as a time of ``time.time``, or None.
        reset_state: Whether to discard what earlier rounds left, such as an optimizer's state.
        rng: A generator for this call alone. In a trial, it depends only on the seed, the site and
            the round. At a real site it is unpredictable, as noise for privacy must be.
    """

    name: str
    index: int
    count: int
    round: int
    rounds: int
    settings: dict[str, Any]
    directory: Path
    deadline: float | None = None
    reset_state: bool = False
    rng: np.random.Generator = field(
        default_factory=np.random.default_rng, repr=False, compare=False
    )


Train = Callable[[Weights, Site], tuple[Any, ...]]
"""Returns the new weights, the number of examples and, optionally, metrics."""
Score = Callable[[Weights], Mapping[str, Any]]
"""Returns metrics, which may include ``num_examples``."""


@dataclass(frozen=True, slots=True)
class FunctionTrainer:
    """A training function at the named site."""

    function: Train
    site: str
    index: int = 0
    count: int = 1
    seed: int | None = None
    """Makes ``site.rng`` reproducible."""

    def __str__(self) -> str:
        return _name_of(self.function)

    def train(self, task: Task) -> FinishedUpdate | NoUpdate:
        """Call the function, and write what it returns as the update."""
        if task.assignment.content == DELTAS:
            raise SetupError(
                f"{self} returns weights, but the series asks trainers for deltas: use --exec"
            )
        path = task.workspace.update
        remove_path(path)
        given = _model_of(task)
        # Before the call, which may replace the entries.
        dtypes = {name: array.dtype for name, array in given.items()}
        place = f"at {self.site} in round {task.assignment.round}"
        result = _call(self.function, place, given, self._site_for(task))
        try:
            weights, num_examples, metrics = _parse_result(result)
        except UpdateError as error:
            raise TrainerFailed(f"{self} returned an invalid result {place}: {error}") from None
        if num_examples == 0:
            return NoUpdate.NO_EXAMPLES
        write_weights(path, _without_promotion(weights, dtypes), num_examples)
        return FinishedUpdate(path, _valid_metrics(metrics, "update", task))

    def _site_for(self, task: Task) -> Site:
        assignment = task.assignment
        directory = task.workspace.folder.absolute() / _DIRECTORY
        directory.mkdir(exist_ok=True)
        return Site(
            name=self.site,
            index=self.index,
            count=self.count,
            round=assignment.round,
            rounds=assignment.rounds,
            settings=assignment.settings,
            directory=directory,
            deadline=assignment.deadline,
            reset_state=assignment.reset_state,
            rng=_generator(self.seed, "train", self.site, assignment.round),
        )


@dataclass(frozen=True, slots=True)
class FunctionScorer:
    """A scoring function at the named site."""

    function: Score
    site: str

    def score(self, task: Task, timeout_seconds: float) -> Scores:  # noqa: ARG002
        """Call the function, however long it takes."""
        moment = "after" if task.pointer.has_ended else "before"
        place = f"at {self.site} {moment} round {task.assignment.round}"
        result = _call(self.function, place, _model_of(task))
        invalid = f"{_name_of(self.function)} returned an invalid result {place}"
        if not isinstance(result, Mapping):
            raise TrainerFailed(f"{invalid}: expected {_METRICS}, not {_kind_of(result)}")
        metrics, count = split_num_examples(result)
        if not metrics:
            raise TrainerFailed(f"{invalid}: it has no metrics; expected {_METRICS}")
        return Scores(_valid_metrics(metrics, "evaluation", task), count)


def _generator(seed: int | None, *identity: int | str) -> np.random.Generator:
    if seed is None:
        return np.random.default_rng()
    digest = hashlib.sha256(repr((seed, *identity)).encode()).digest()
    return np.random.default_rng(int.from_bytes(digest))


def _model_of(task: Task) -> Weights:
    model = task.assignment.model
    return {} if model is None else read_weights(model)


def _call(function: Callable[..., object], place: str, *arguments: object) -> object:
    # The site's paths may be relative, so a change of directory must end with the call.
    with chdir(Path.cwd()):
        try:
            return function(*arguments)
        except (Exception, SystemExit) as error:  # sys.exit(0) must not pass for a finished series
            detail = f": {error}" if str(error) else ""
            message = f"{_name_of(function)} raised {type(error).__name__} {place}{detail}"
            raise TrainerCrashed(message) from error


def _parse_result(result: object) -> tuple[Weights, int, object]:
    """Return a trainer's weights, number of examples and metrics. Raises UpdateError."""
    match result:
        case (weights, count):
            metrics = None
        case (weights, count, metrics):
            pass
        case _:
            raise UpdateError(
                "expected (weights, num_examples) or (weights, num_examples, metrics), "
                f"not {_kind_of(result)}"
            )
    num_examples = _parse_count(count)
    if num_examples == 0:
        return {}, 0, None
    if not isinstance(metrics, Mapping | None):
        raise UpdateError(f"the metrics must be {_METRICS}, not {_kind_of(metrics)}")
    return as_arrays(weights, "the weights"), num_examples, metrics


def _parse_count(count: Any) -> int:
    if getattr(count, "shape", None) == ():  # a scalar of NumPy or PyTorch
        count = count.item()
    is_number = type(count) in (int, float)
    if is_number and 0 <= count <= MAX_WEIGHT and count == int(count):
        return int(count)
    found = count if is_number else _kind_of(count)
    raise UpdateError(
        f"the second item, num_examples, must be a whole number from 0 to 2^53, not {found}"
    )


def _without_promotion(weights: Weights, dtypes: Mapping[str, np.dtype[Any]]) -> Weights:
    """Undo NumPy's silent promotion to float64, which would double the size of every update."""
    narrowed = dict(weights)
    for name, array in weights.items():
        dtype = dtypes.get(name, array.dtype)
        if array.dtype == np.float64 and "float" in dtype.name:
            narrowed[name] = array.astype(dtype, copy=False)
    return narrowed


def _valid_metrics(metrics: object, subject: str, task: Task) -> dict[str, float]:
    valid, warnings = validated(metrics, subject, task.pointer.best_metric)
    for warning in warnings:
        task.on_event(Problem(warning.message))
    return valid


def _name_of(function: object) -> str:
    function = getattr(function, "func", function)  # of functools.partial
    name = getattr(function, "__name__", type(function).__name__)
    return f"{name}()"


def _kind_of(value: object) -> str:
    if isinstance(value, tuple | list):
        return f"a {type(value).__name__} of length {len(value)}"
    return "None" if value is None else type(value).__name__
