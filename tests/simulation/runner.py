"""What both kinds of runner share: a process that takes the product's step."""

from contextlib import suppress
from functools import partial
from math import inf

from simulation.invariants import Outset, check_step
from simulation.keys import KeysRejected
from simulation.scheduler import Process

from gradsharding._coordinator.series.pointer.writer import PointerWriter
from gradsharding._coordinator.series.session import SeriesBlocked, SeriesSession
from gradsharding._coordinator.series.stepping.position import SeriesPosition
from gradsharding._coordinator.series.stepping.step import Decision, SeriesStepper, StartRound
from gradsharding.errors import StoreUnreachable

RETRY_SECONDS = 1.0
BLOCKED_SECONDS = 10.0
OUTAGES = (StoreUnreachable, KeysRejected)
AGAIN = Decision(None, 0.0)


class Runner:
    """Subclasses define ``in_process``, and ``advance``, which returns a step's decision."""

    def __init__(self, world, name):
        self.world = world
        self.scheduler = world.scheduler
        self.process = Process(name, partial(world.replace_crashed, self))
        self.spec = world.spec
        """What the user has last told this runner. ``series`` is the same, parsed."""
        self.series = world.series
        bucket = world.bucket
        self.session = SeriesSession(
            self.series,
            world.updates_bucket,
            bucket,
            bucket,
            self.scheduler.wall_clock,
            fills_secrets=not self.in_process,
            limits=world.limits,
        )
        self.session.pointer.read = self._read_pointer
        self.stepper = SeriesStepper(self.session, in_process=self.in_process)
        self.position = None
        self.outset = None
        self.adopted = None
        self.adopt()
        self.known_rounds = ()
        self.is_overtaken = False
        """Whether another runner wrote the pointer after this one's start, edit or write."""
        self.has_read_pointer = False
        """A start or an edit takes effect with the next read of the pointer."""
        self.round_actors = []
        self._step_due = 0.0
        self.scheduler.disturb()
        self.actor = self.launch()

    def launch(self):
        return self.spawn(self._move)

    def adopt(self):
        """Note the spec that the product gets with its next step, and by which it is judged."""
        if self.adopted is None or self.series != self.session.series:
            self.adopted = self.spec
            self.adopted_time = self.scheduler.now
            self.deleted_at_edit = len(self.world.ledger.deleted_models)

    def wake(self):
        self._step_due = 0.0
        self.scheduler.wake(self.actor)

    def _move(self):
        """Poll, as both real runners do, until a step is due."""
        scheduler = self.scheduler
        poll = None
        if scheduler.now < self._step_due:
            with suppress(*OUTAGES, SeriesBlocked):
                poll = self.stepper.poll()
        if poll is None:
            self._step_due = inf
            try:
                decision = self.advance()
            except OUTAGES:
                decision = Decision(None, RETRY_SECONDS)
            self._step_due = min(self._step_due, scheduler.now + decision.delay)
            poll = decision.poll
        if self.session.series == self.world.series:
            self.world.cluster.fill_secrets(self.session.deliveries)
        return max(0.0, min(poll, self._step_due - scheduler.now))

    def spawn(self, move):
        def retrying():
            try:
                return move()
            except OUTAGES:
                return RETRY_SECONDS

        return self.scheduler.spawn(self.process, retrying)

    def wake_rounds(self):
        """Reconcile the rounds after an edit or a deletion."""
        for actor, driver in self.round_actors:
            driver.due = 0.0
            self.scheduler.wake(actor, 0.5)

    def _read_pointer(self):
        stored = PointerWriter.read(self.session.pointer)
        self.has_read_pointer = True
        return stored

    def step(self, series, rounds, recorded):
        try:
            return self.checked_step(series, rounds, recorded)
        except SeriesBlocked as error:
            self._report(SeriesPosition(error.reason, str(error)))
            return Decision(self.position, BLOCKED_SECONDS)

    def checked_step(self, series, rounds, recorded):
        if series != self.session.series:
            self.is_overtaken = False
            self.has_read_pointer = False
        self.adopt()
        self.outset = Outset.of(self.world, self)
        self.known_rounds = tuple(rounds)
        decision = self.stepper.step(series, rounds, recorded)
        if isinstance(decision.command, StartRound):
            templates = self.world.ledger.templates[decision.command.round.number]
            templates.append(self.adopted["template"])
        if decision.position is not None:
            self._report(decision.position)
        return decision

    def _report(self, position):
        self.position = position
        self.world.tell(f"round {position.number} {position.reason}: {position.message}")
        check_step(self.world, self)
