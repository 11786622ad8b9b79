"""Call a Python function as a site's trainer or scorer.

It runs in the site's own process, so it cannot be stopped when its round closes.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import chdir
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

import numpy as np

from gradsharding._shared.documents.evaluation import evaluated_model
from gradsharding._site.joining.errors import SetupError, TrainerCrashed, TrainerFailed
from gradsharding._site.joining.events import Problem
from gradsharding._site.joining.finished_update import FinishedUpdate
from gradsharding._site.joining.garbage import collecting_garbage
from gradsharding._site.joining.trainer import NoUpdate, Scores, Task
from gradsharding._site.joining.weights import (
    Weights,
    as_arrays,
    in_order,
    read_weights,
    resembles_deltas,
    split_ties,
    value_samples,
    write_weights,
)
from gradsharding._site.model_files.filesystem import remove_path
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.formats.metadata.metrics import validated
from gradsharding.formats.metadata.num_examples import is_zero, split_num_examples
from gradsharding.formats.selection import TensorPatterns
from gradsharding_reducer.task import DELTAS, MAX_WEIGHT, WEIGHTS

_METRICS = 'a mapping such as {"loss": 0.31}'
_UNSET_POSITION = (
    "reads {}, which only a trial sets, so every site would get the same value and choose the same "
    "data. Load this site's own data, or give each site its GRADSHARDING_SITE_INDEX, from 0, and "
    "GRADSHARDING_SITE_COUNT"
)


@dataclass(frozen=True, slots=True)
class Site:
    """The second argument of ``train(weights, site)`` and ``evaluate(weights, site)``.

    Attributes:
        name: The site's name.
        index: Its position among a trial's sites, from 0, by which to choose its data.
        count: The number of those sites. A real site has its own data, and is site 0 of 1.
        round: The number of the round, from 1. For ``evaluate``, that of the round that made the
            model, which is 0 for the initial one.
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
Evaluate = Callable[[Weights, Site], Mapping[str, Any]]
"""Returns the same for one site's data."""


class _WatchedSite(Site):
    """Reports which attributes the user's function reads. A copy reports nothing."""

    on_read: Callable[[str], None] | None = None

    def __getattribute__(self, name: str) -> Any:
        on_read = object.__getattribute__(self, "on_read")
        if on_read is not None:
            on_read(name)
        return object.__getattribute__(self, name)

    def __repr__(self) -> str:
        # Logging the site is no use of its index.
        values = {item.name: object.__getattribute__(self, item.name) for item in fields(Site)}
        return repr(Site(**values))


@dataclass(frozen=True, slots=True)
class _SiteFunction:
    """One of the user's functions at the named site.

    Attributes:
        index: The value of ``site.index``, or None if nobody has set it.
        count: The value of ``site.count``, likewise.
        seed: Makes ``site.rng`` reproducible.
        order: The initial model's names in its order, for a trial whose models do not record it.
    """

    function: Callable[..., object]
    site: str
    index: int | None = None
    count: int | None = None
    seed: int | None = None
    order: Sequence[str] = ()
    _read: set[str] = field(default_factory=set, init=False, repr=False, compare=False)
    _warnings: set[str] = field(default_factory=set, init=False, repr=False, compare=False)

    def __str__(self) -> str:
        return _name_of(self.function)

    def _weights_for(self, task: Task) -> Weights:
        model = task.assignment.model
        weights = {} if model is None else read_weights(model)
        return in_order(weights, self.order)

    def _site_for(self, task: Task, purpose: str, number: int) -> Site:
        assignment = task.assignment
        is_placed = self.index is not None and self.count is not None
        site_type = Site if is_placed else _WatchedSite
        site = site_type(
            name=self.site,
            index=self.index or 0,
            count=self.count or 1,
            round=number,
            rounds=assignment.rounds,
            settings=assignment.settings,
            directory=task.workspace.trainer_folder(task.pointer, task.on_event),
            deadline=assignment.deadline,
            reset_state=assignment.reset_state,
            rng=_generator(self.seed, purpose, self.site, number),
        )
        if isinstance(site, _WatchedSite):
            # The dataclass is frozen.
            object.__setattr__(site, "on_read", self._read.add)
        return site

    def _warn_once(self, task: Task, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            task.on_event(Problem(message))


class FunctionTrainer(_SiteFunction):
    """Calls ``train(weights, site)``."""

    @collecting_garbage()
    def train(self, task: Task) -> FinishedUpdate | NoUpdate:
        """Call the function, and write what it returns as the update."""
        if task.assignment.content == DELTAS:
            raise SetupError(
                f"{self} returns weights, but the series asks trainers for deltas: use --exec"
            )
        path = task.workspace.update
        remove_path(path)
        given = self._weights_for(task)
        # Before the call, which may replace the entries.
        dtypes = {name: array.dtype for name, array in given.items()}
        samples = value_samples(given)
        number = task.assignment.round
        place = f"at {self.site} in round {number}"
        result = _call(self.function, place, given, self._site_for(task, "train", number))
        del given  # If the result has new arrays, a whole model need not stay in memory.
        self._check_position()
        try:
            weights, num_examples, metrics = _parse_result(result)
        except UpdateError as error:
            raise TrainerFailed(f"{self} returned an invalid result {place}: {error}") from None
        if num_examples == 0:
            return NoUpdate.NO_EXAMPLES
        weights = without_promotion(weights, dtypes)
        self._warn_of_ties(task, weights, samples)
        write_result(task, str(self), weights, num_examples, samples)
        return FinishedUpdate(path, _valid_metrics(metrics, "update", task))

    def _check_position(self) -> None:
        """Raise SetupError if the function has relied on an index or count that nobody has set."""
        if self.count is None and {"index", "count"} <= self._read:
            return  # It takes share 0 of 1, which is all of the site's own data.
        for name, value in (("index", self.index), ("count", self.count)):
            if value is None and name in self._read:
                raise SetupError(f"{self} {_UNSET_POSITION.format(f'site.{name}')}")

    def _warn_of_ties(self, task: Task, weights: Weights, before: Weights) -> None:
        rules = task.pointer.validation
        if rules is None or not (rules.include or rules.exclude):
            return
        for local, shared in split_ties(
            weights, before, TensorPatterns(rules.include, rules.exclude)
        ):
            self._warn_once(
                task,
                f"{quoted(local)} is excluded, but seems tied to the aggregated {quoted(shared)}: "
                f"{self} trained both to the same values. Loading the weights into one tensor "
                "overwrites either the average or the site's own values. Exclude both or neither, "
                "or untie them",
            )


class FunctionScorer(_SiteFunction):
    """Calls ``test(weights)``."""

    @collecting_garbage()
    def score(self, task: Task, timeout_seconds: float) -> Scores:  # noqa: ARG002
        """Call the function, however long it takes."""
        moment = "after" if task.pointer.has_ended else "before"
        place = f"at {self.site} {moment} round {task.assignment.round}"
        result = _call(self.function, place, *self._arguments(task))
        invalid = f"{self} returned an invalid result {place}"
        if not isinstance(result, Mapping):
            raise TrainerFailed(f"{invalid}: expected {_METRICS}, not {_kind_of(result)}")
        metrics, count = split_num_examples(result)
        if not metrics:
            raise TrainerFailed(f"{invalid}: it has no metrics; expected {_METRICS}")
        if is_zero(count):
            raise TrainerFailed(f"{invalid}: num_examples is 0; each site needs examples to score")
        return Scores(_valid_metrics(metrics, "evaluation", task), count)

    def _arguments(self, task: Task) -> tuple[object, ...]:
        return (self._weights_for(task),)


class SiteScorer(FunctionScorer):
    """Calls ``evaluate(weights, site)``."""

    def _arguments(self, task: Task) -> tuple[object, ...]:
        assert task.pointer.evaluation is not None  # or no score would be due
        # The open round would be the same for the last two models.
        number = evaluated_model(task.pointer.evaluation)
        return self._weights_for(task), self._site_for(task, "evaluate", number)


def write_result(
    task: Task, trainer: str, weights: Weights, num_examples: int, before: Weights
) -> None:
    """Write what a function or an app has returned. ``before`` has the model's ``value_samples``.

    Neither can set the mark itself, and without it a round might take small weights for deltas.
    """
    workspace = task.workspace
    if workspace.record_result(task.pointer) and resembles_deltas(weights, before):
        message = (
            f"{trainer} returned values that are far closer to zero than to the model it was given. "
            "They count as weights. If they are differences, add the given weights to them"
        )
        task.on_event(Problem(message))
    spare = workspace.spare_for_update()
    write_weights(workspace.update, weights, num_examples, spare, {CONTENT: WEIGHTS})


def _generator(seed: int | None, *identity: int | str) -> np.random.Generator:
    if seed is None:
        return np.random.default_rng()
    digest = hashlib.sha256(repr((seed, *identity)).encode()).digest()
    return np.random.default_rng(int.from_bytes(digest))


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


def without_promotion(weights: Weights, dtypes: Mapping[str, np.dtype[Any]]) -> Weights:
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
