"""Step a series on a generated history, as ``run`` does, without running its open round."""

from support.access_world import World, series
from support.long_history import write_history

from gradsharding._coordinator.series.stepping.step import DeleteRound, SeriesStepper, StartRound

BEST = 30
"""The round whose model has the lowest ``valley_loss``."""


def valley_loss(number):
    return 1.0 + abs(number - BEST)


class OldSeries:
    """``requests`` has those of the last step. Assign to ``spec`` to edit the series."""

    def __init__(self, store, age, loss=valley_loss, test_size=None, **changes):
        defaults = {
            "rounds": 20_000,
            "best": {"metric": "loss", "mode": "Min"},
            "retention": {"rounds": 2},
        }
        self.spec = series(**defaults | changes)
        self.world = World(store)
        self.world.clock.now = 1_800_000_000.0
        self.bucket = self.world.bucket
        write_history(self.bucket, self.spec, age, loss, test_size)
        self.requests = self.world.record()
        self.restart()

    def restart(self):
        self.stepper = SeriesStepper(self.world.session(self.spec), in_process=True)
        self._rounds = {}

    @property
    def pointer(self):
        return self.stepper.session.pointer.stored

    def models(self):
        return {self.spec.round_of(info.key) for info in self.bucket.list("")} - {None}

    def steps(self):
        """Yield each decision that has a position, until no step is due."""
        self.requests.clear()
        for _ in range(2000):
            decision = self.stepper.step(self.spec, self._rounds, (-1, 1))
            match decision.command:
                case StartRound(round_):
                    self._rounds = {round_.number: round_}
                case DeleteRound():
                    self._rounds = {}
                    continue
            if decision.position is not None:
                yield decision
                self.requests.clear()
            if decision.delay > 0:
                return
        raise AssertionError("housekeeping does not end")

    def settle(self):
        """Step until no step is due, and return the last decision."""
        for decision in self.steps():
            last = decision
        return last

    def requests_to_settle(self):
        return [request for _ in self.steps() for request in self.requests]
