"""Follow a series: wait for each round, take part in it, and retry a crashed trainer."""

import time
from dataclasses import replace
from functools import partial

from gradsharding._site.federation.federation import Federation
from gradsharding._site.joining import events
from gradsharding._site.joining.errors import SetupError, TrainerCrashed
from gradsharding._site.joining.events import OnEvent, Problem, Reached, Step
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.preflight import Preflight
from gradsharding._site.joining.site_round import Outcome, SiteRound
from gradsharding._site.joining.workspace import Workspace
from gradsharding._site.transport.connection.waiting import idle_pause
from gradsharding.api.pointer import Pointer, SeriesState

_MAX_BACKOFF_SECONDS = 60.0
_UNUSED_SCORER = (
    "ignoring --evaluate or --test: the series has no spec.evaluation, or adds noise and "
    "publishes no metrics"
)
_OTHERS_SCORE = "ignoring --evaluate or --test: only the series' evaluators score its models"
_SCORES_NOT_SHARED = (
    "the series asks each site to score its models: pass --share-metrics to send scores unmasked"
)
_NO_SCORER = (
    "the series asks each site to score its models: pass --test FILE:NAME or --evaluate COMMAND"
)


class JoinLoop:
    """One client's run through a series."""

    def __init__(
        self,
        federation: Federation,
        workspace: Workspace,
        options: JoinOptions,
        on_event: OnEvent,
        preflight: Preflight | None = None,
    ) -> None:
        self._federation = federation
        self._options = options
        self._on_event = on_event
        self._site = SiteRound(federation, workspace, options, on_event, preflight)
        self._crashes = (0, 0)
        """The last round in which the trainer crashed, and how often it did."""
        self._warned_of_evaluation = False
        self._is_evaluator = False

    def run(self) -> SeriesState:
        """Take part until the series has finished or failed, and return which.

        Raises:
            TrainerFailed: The trainer produced no update, and has no retries left.
            SetupError: The trainer cannot be started.
        """
        site = self._site
        try:
            return self._follow()
        except BaseException as error:
            self._federation.report_end(error)
            raise
        finally:
            participation = self._federation.participation
            totals = events.Totals(
                site.bytes_received, site.bytes_sent, participation, self._is_evaluator
            )
            self._on_event(totals)

    def _follow(self) -> SeriesState:
        options = self._options
        connection = self._site.connection
        previous = None
        changed = time.monotonic()
        wait = partial(
            self._federation.wait, poll_seconds=options.poll_seconds, tell=connection.tell
        )
        while True:
            current = connection.with_valid_urls(wait)
            self._follow_role(current)
            if current != previous:
                changed = time.monotonic()
            if current.state is SeriesState.FAILED:
                if not options.wait_for_restart:
                    self._on_event(Reached(Step.FAILED, current))
                    return current.state
                if current != previous:
                    self._on_event(Reached(Step.AWAITING_RESTART, current))
                self._sleep_idle(changed)
            elif current.state is SeriesState.FINISHED:
                # The pointer changes again when the best model is known.
                if previous is None or current != replace(previous, best=current.best):
                    self._finish(current)
                if not options.wait_for_rounds:
                    return current.state
                self._sleep_idle(changed)
            elif self._is_evaluator:
                self._site.download(current)  # takes the next model if this one is gone
                self._site.scoring.score_if_due(self._federation.downloaded_pointer or current)
            else:
                if current.roster and (previous is None or previous.roster != current.roster):
                    self._on_event(Reached(Step.ROSTER_ACCEPTED, current))
                self._take_part(current)
            previous = current

    def _follow_role(self, current: Pointer) -> None:
        """Note this member's role, which an edit of the series can change."""
        was_evaluator = self._is_evaluator
        self._is_evaluator = self._federation.is_evaluator
        if was_evaluator or not self._is_evaluator:
            return
        if self._options.scorer is None:
            raise SetupError(
                f"{self._federation.client} is an evaluator of series {current.series}, so it "
                "scores models and does not train: pass --test or --evaluate"
            )
        self._on_event(Reached(Step.BECAME_EVALUATOR, current))

    def _sleep_idle(self, since: float) -> None:
        options = self._options
        idle_seconds = time.monotonic() - since
        time.sleep(idle_pause(options.poll_seconds, idle_seconds, is_secure=options.is_secure))

    def _finish(self, current: Pointer) -> None:
        if not current.only_scores:
            self._on_event(Reached(Step.FINISHED, current))
        elif current.evaluation is not None and self._options.scorer is None:
            raise SetupError(
                f"series {current.series} has no rounds, and only asks for scores of its model: "
                "pass --test or --evaluate" + (" --share-metrics" if current.roster else "")
            )
        self._site.finish(current)
        if self._options.wait_for_rounds:
            self._on_event(Reached(Step.AWAITING_ROUNDS, current))

    def _take_part(self, current: Pointer) -> None:
        if self._options.trainer is None:
            raise SetupError(
                f"{self._federation.client} is not an evaluator of series {current.series}, so it "
                "must train: pass --function or --exec"
            )
        self._check_scorer(current)
        try:
            outcome = self._site.take_part(current)
        except TrainerCrashed as crash:
            self._back_off(current, crash)
            return
        if outcome is Outcome.SKIPPED:
            skipped = time.monotonic()
            while self._site.connection.retry(self._federation.poll) == current:
                self._sleep_idle(skipped)

    def _check_scorer(self, current: Pointer) -> None:
        """Warn once if only one of the series and this site wants models scored."""
        has_scorer = self._options.scorer is not None
        is_asked = current.evaluation is not None
        if self._warned_of_evaluation or current.model is None or has_scorer == is_asked:
            return
        if has_scorer and self._options.is_scorer_implied:
            return  # It came with a Flower app, and the user has not asked for it.
        self._warned_of_evaluation = True
        if has_scorer:
            message = _OTHERS_SCORE if current.evaluators else _UNUSED_SCORER
        elif self._options.is_scorer_implied:
            message = _SCORES_NOT_SHARED
        else:
            message = _NO_SCORER + (" --share-metrics" if current.roster else "")
        self._on_event(Problem(message))

    def _back_off(self, current: Pointer, crash: TrainerCrashed) -> None:
        """Pause before the next attempt. Raises the crash if the round has no retries left."""
        options = self._options
        count = self._crashes[1] + 1 if self._crashes[0] == current.round else 1
        self._crashes = current.round, count
        if count > options.retries:
            raise crash
        self._on_event(Problem(f"{crash}; retry {count} of {options.retries}", crash.__cause__))
        time.sleep(min(options.poll_seconds * 2 ** min(count - 1, 16), _MAX_BACKOFF_SECONDS))
