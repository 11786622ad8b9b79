"""Score each downloaded model once, and submit the result."""

import time
from functools import partial
from math import inf

from gradsharding._shared.documents.evaluation import evaluated_model
from gradsharding._site.federation.evaluating import NO_SCORES, seconds_to_store_scores
from gradsharding._site.federation.federation import Federation
from gradsharding._site.joining import events
from gradsharding._site.joining.connection import Connection
from gradsharding._site.joining.errors import SetupError, TrainerFailed
from gradsharding._site.joining.events import OnEvent, Problem
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.trainer import Task
from gradsharding._site.joining.workspace import Workspace
from gradsharding.api.pointer import Model, Pointer
from gradsharding.errors import StoreError, UpdateError

_EVALUATION_TOO_SLOW = ". Score fewer examples, or ask for a higher spec.evaluation.deadlineSeconds"
_ROUND_TOO_SHORT = (
    ", to leave half of the round's remaining time for training. "
    "Score fewer examples, or ask for a later deadline for each round"
)


class Scoring:
    """The evaluations of one site."""

    def __init__(
        self, federation: Federation, workspace: Workspace, options: JoinOptions, on_event: OnEvent
    ) -> None:
        self._federation = federation
        self._workspace = workspace
        self._options = options
        self._on_event = on_event
        self._connection = Connection(federation, options, on_event)
        self._scored: Model | None = None
        self._has_succeeded = False

    def is_due(self, current: Pointer) -> bool:
        """Check whether the series asks for scores of a new model, and this site has a scorer."""
        if current.evaluation is None or self._options.scorer is None:
            return False
        return current.model != self._scored

    def score_if_due(self, current: Pointer) -> bool:
        """Score the downloaded model if that is due, and return whether the scorer ran.

        A failure only warns, unless the site does nothing else and its scorer has never worked.
        """
        if not self.is_due(current):
            return False
        self._scored = current.model
        try:
            self.score(current)
        except (TrainerFailed, SetupError, UpdateError) as error:
            only_scores = self._federation.is_evaluator or current.only_scores
            if only_scores and not self._has_succeeded:
                raise
            self._on_event(Problem(f"no evaluation: {error}", error.__cause__))
        except StoreError as error:
            self._on_event(Problem(f"no evaluation: {error}"))
        return True

    def score(self, current: Pointer) -> dict[str, float] | None:
        """Run the scorer, and return its metrics if they were stored."""
        options = self._options
        assignment = self._federation.assignment
        assert options.scorer is not None
        assert assignment is not None

        def is_needed() -> bool:
            self._connection.is_open(current, is_training=True)  # raises if the member was removed
            return True  # the result counts even after the round has closed

        task = Task(
            assignment, current, self._workspace, is_needed, options.poll_seconds, self._on_event
        )
        seconds, advice = self._evaluation_limit(current)
        scores = options.scorer.score(task, seconds)
        if scores is None:
            raise TrainerFailed(f"stopped the evaluation after {seconds:.0f} s{advice}")
        if not scores.metrics and not scores.may_be_empty:
            raise TrainerFailed("the evaluation reported no valid metric")
        count = options.num_examples if scores.num_examples is None else scores.num_examples
        submit = partial(self._federation.submit_evaluation, scores.metrics or NO_SCORES, count)
        write_seconds = seconds_to_store_scores(current, is_evaluator=self._federation.is_evaluator)
        is_stored = self._connection.retry(submit, write_seconds)
        self._has_succeeded = True
        if not is_stored or not scores.metrics:
            return None
        self._on_event(events.ModelScored(scores.metrics, self._model_number()))
        return scores.metrics

    def _model_number(self) -> int | None:
        """Return the round that made an evaluator's model."""
        downloaded = self._federation.downloaded_pointer
        if not self._federation.is_evaluator or downloaded is None or downloaded.evaluation is None:
            return None
        return evaluated_model(downloaded.evaluation)

    def _evaluation_limit(self, current: Pointer) -> tuple[float, str]:
        """Return the seconds that the evaluation may take, and the advice if it takes longer."""
        # The runner's wait began before the download, so this never stops a result that would count.
        counts_for = current.evaluation_seconds or inf
        half_of_round = self._seconds_left(current) / 2
        if half_of_round < counts_for and not self._federation.is_evaluator:
            return half_of_round, _ROUND_TOO_SHORT
        return counts_for, _EVALUATION_TOO_SLOW

    def _seconds_left(self, current: Pointer) -> float:
        """Return the time left for training. It is infinite if there is no deadline left to meet."""
        now = time.time()
        # The first allows for the upload, whose estimated duration may exceed the whole round.
        for deadline in (self._federation.deadline, current.deadline):
            if deadline is not None and deadline > now:
                return deadline - now
        return inf
