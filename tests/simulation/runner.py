"""What both kinds of runner share: a process that takes the product's step."""

from functools import partial

from simulation.invariants import Outset, check_step
from simulation.scheduler import Process

from gradsharding.errors import StoreUnreachable
from gradsharding.series.session import SeriesBlocked, SeriesSession
from gradsharding.series.stepping.position import SeriesPosition
from gradsharding.series.stepping.step import Decision, SeriesStepper

RETRY_SECONDS = 1.0
BLOCKED_SECONDS = 10.0


class Runner:
    """Subclasses define ``in_process``, and ``advance``, which is one move of the series."""

    def __init__(self, world, name):
        self.world = world
        self.scheduler = world.scheduler
        self.process = Process(name, partial(world.replace_crashed, self))
        self.series = world.series
        bucket = world.bucket
        self.session = SeriesSession(self.series, bucket, bucket, bucket, self.scheduler.clock)
        self.stepper = SeriesStepper(
            self.session, in_process=self.in_process, running_seconds=30, idle_seconds=10
        )
        self.position = None
        self.outset = None
        self.known_rounds = ()
        self.is_overtaken = False
        """Whether another runner wrote the pointer after this one's start, edit or write."""
        self.round_actors = []
        self.actor = self.spawn(self.advance)

    def spawn(self, move):
        def retrying():
            try:
                return move()
            except StoreUnreachable:
                return RETRY_SECONDS

        return self.scheduler.spawn(self.process, retrying)

    def wake_rounds(self):
        """Stand in for the quick listings by which a round notices an update."""
        for actor in self.round_actors:
            self.scheduler.wake(actor, 0.5)

    def step(self, series, rounds, recorded):
        if series != self.session.series:
            self.is_overtaken = False
        self.outset = Outset.of(self.world)
        self.known_rounds = tuple(rounds)
        try:
            decision = self.stepper.step(series, rounds, recorded)
        except SeriesBlocked as error:
            decision = Decision(SeriesPosition(error.reason, str(error)), BLOCKED_SECONDS)
        if (position := decision.position) is not None:
            self.position = position
            self.scheduler.log(f"round {position.number} {position.reason}: {position.message}")
            check_step(self.world, self)
        return decision
