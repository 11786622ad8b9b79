"""Runners that wait and retry with the product's own loops, in simulated threads.

They cost more CPU time than ``local_runner`` and ``cluster``, which take the same steps but have
simple pauses of their own. Only these runners can tell whether an outage costs a round.
"""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from simulation.cluster import Operator
from simulation.functions import Functions
from simulation.runner import Runner
from simulation.threads import Event, EventLoop, Thread

from gradsharding._coordinator.rounds.state.step import Intent
from gradsharding._coordinator.rounds.state.timing import Cadence
from gradsharding._coordinator.series.edits import awaits_silent_in, members_of
from gradsharding._coordinator.series.stepping.step import StartRound
from gradsharding._tools.running.series import SeriesCallbacks, execute_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding.errors import StoreError
from gradsharding.kube.runtime.driver_factory import DriverFactory, RoundIdentity
from gradsharding.kube.runtime.secrets import RotatingKeys
from gradsharding.kube.runtime.timing import OperatorTiming

STATUS_LAG_SECONDS = 0.2


class RealRun(Runner):
    """``gradsharding run``, whose loop takes this object for its stepper and for its file."""

    in_process = True
    is_settled = True

    def launch(self):
        thread = Thread(self.scheduler, self._run, self.process)
        thread.start()
        return thread.actor

    def _run(self):
        world = self.world
        runtime = Runtime(
            open_buckets=lambda *_: (world.updates_bucket, world.bucket),
            open_platform=lambda *_: Functions(world),
            timing=world.round_timing,
            tuning=world.tuning,
        )
        observer = SimpleNamespace(watch=_ignore, read=_ignore)
        callbacks = SeriesCallbacks(lambda _number: nullcontext(observer), world.tell, _ignore)
        loop = EventLoop(self.scheduler)
        try:
            execute_series(self.series, runtime, "local", callbacks, loop.run, file=self)
        except StoreError as error:
            world.tell(str(error))
            self.scheduler.count("run exits" if self.has_read_pointer else "run cannot start")
            self.scheduler.crash(self.process)
        self.process.is_alive = False

    def reread(self):
        """Do nothing, since an edit sets ``series``."""

    def poll(self, *arguments):
        return self.stepper.poll(*arguments)

    def step(self, series, rounds, recorded):
        begun = self.scheduler.now
        decision = self.checked_step(series, rounds, recorded)
        if isinstance(decision.command, StartRound):
            self.world.attendance.record_opening(replace(decision.command.round, opened=begun))
        if decision.position is not None and series is self.world.series:
            self.world.status = decision.position
        return decision


class RealOperator(Operator):
    """An operator whose rounds have the product's driver. Kopf's handlers remain a model."""

    def launch(self):
        self._woken = Event(self.scheduler)
        self._drivers = {}
        thread = Thread(self.scheduler, self._run, self.process)
        thread.start()
        return thread.actor

    def wake(self):
        super().wake()
        self._woken.set()

    def wake_rounds(self):
        for driver, loop in self._drivers.items():
            loop.call_soon_threadsafe(driver.dispatcher.changed.set)

    def _run(self):
        backoff = _backoff()
        while True:
            self._woken.clear()
            try:
                delay = self._move()
                backoff = _backoff()
            except StoreError as error:
                self._step_due = 0.0
                delay = backoff.after(type(error))
            self._woken.wait(delay)

    def _drive(self, round_):
        self._driven.add(round_.uid)
        self.world.attendance.record_opening(round_)
        Thread(self.scheduler, partial(self._run_round, round_)).start()

    def _build_driver(self, owned):
        world = self.world
        factory = DriverFactory(
            settings=None,
            secrets=None,
            api_servers=set(),
            bucket=lambda _spec, name, *_: world.store.bucket(name),
            platform=lambda *_: Functions(world),
            resolve=None,
            check_store=_ignore,
            ambient=_ignore,
            clock=self.scheduler.wall_clock,
            monotonic=self.scheduler.monotonic_clock,
            timing=world.round_timing,
            tuning=world.tuning,
        )
        identity = RoundIdentity(
            "default", owned.uid, owned.uid, owned.opened, {}, has_pointer=True, is_in_series=True
        )
        return factory.driver(
            owned.spec,
            identity,
            RotatingKeys(),
            ca="",
            members=lambda: members_of(world.series, owned.spec),
            awaits_silent=lambda: awaits_silent_in(world.series, owned.spec),
        )

    def _run_round(self, owned):
        driver = self._build_driver(owned)
        loop = EventLoop(self.scheduler)
        self._drivers[driver] = loop
        try:
            loop.run(self._reconcile_until_ended(owned, driver))
        finally:
            del self._drivers[driver]

    async def _reconcile_until_ended(self, owned, driver):
        cluster = self._cluster
        backoff = _backoff()
        while (current := cluster.get(owned)) is not None and current.end is None:
            intent = Intent.DELETE if owned.uid in cluster.terminating else Intent.RUN
            try:
                step, _ = await driver.step(intent)
            except StoreError as error:
                await driver.wait(backoff.after(type(error)))
                continue
            backoff = _backoff()
            report = partial(cluster.report, owned, step)
            self.scheduler.spawn(self.process, report, STATUS_LAG_SECONDS)
            if step.finished is not None:
                break
            await driver.wait(step.delay)
        await driver.stop()


def _backoff():
    timing = OperatorTiming()
    return Cadence(timing.error_retry, timing.error_retry_max)


def _ignore(*_arguments):
    pass
