"""A runner like ``gradsharding run``: its round lives and dies with its process."""

from functools import partial

from simulation.rounds import SimulatedDriver, observed
from simulation.runner import AGAIN, Runner

from gradsharding._coordinator.series.edits import members_of
from gradsharding._coordinator.series.round_cleanup import RoundCleanup
from gradsharding._coordinator.series.stepping.step import DeleteRound, StartRound
from gradsharding.errors.reason import Reason


class LocalRunner(Runner):
    in_process = True

    def __init__(self, world, name):
        super().__init__(world, name)
        self._cleanup = RoundCleanup(self.session)
        self._round = None
        self._driver = None
        self._is_prepared = False
        self._is_repeated = False
        self._deadline = None
        self._recorded = (-1, 1)

    def advance(self):
        series = self.series
        rounds = {} if self._round is None else {self._round.number: self._round}
        decision = self.step(series, rounds, self._recorded)
        position = decision.position
        if position is not None and position.number is not None:
            self._recorded = (position.number, position.tries)
            if all(round_.end is not None for round_ in rounds.values()):
                self._cleanup.catch_up()
            if position.ended is not None and series is self.series:
                self.process.is_alive = False
        if position is not None and series is self.world.series:
            self.world.status = position
        match decision.command:
            case StartRound() as start:
                self._start(start)
            case DeleteRound():
                self._round = None
                self._driver = None
                return AGAIN
        return decision

    def _start(self, start):
        self._round = start.round
        self._is_prepared = False
        self._is_repeated = start.is_repeated
        self._deadline = self.session.pointer.stored.deadline
        self._driver = SimulatedDriver(
            self.world,
            start.round,
            rerun=True,
            leaves_cleanup=True,
            unusable=lambda: start.unusable,
            members=lambda: members_of(self.series, start.spec),
            awaits_silent=lambda: self.series.awaits_silent,
        )
        actor = self.spawn(partial(self._reconcile, self._driver))
        self.round_actors = [(actor, self._driver)]

    def _reconcile(self, driver):
        if driver is not self._driver:
            return None
        if not self._is_prepared:
            driver.round.prepare_rerun(keeps_failure=not self._is_repeated)
            if driver is not self._driver:  # it was stopped during a request
                return None
            self._is_prepared = True
        if not driver.is_due():
            return driver.delay
        step = driver.reconcile()
        if driver is not self._driver:  # it was stopped during a request
            return None
        if step.finished is not None and step.finished.reason is Reason.SUCCEEDED:
            self._cleanup.defer(driver.owned.spec)
        known = self._round
        self._round = observed(known, step)
        if self._round != known or step.deadline not in (None, self._deadline):
            self._deadline = step.deadline
            self.wake()
        return None if step.finished else driver.delay
