"""A runner like the operator: its rounds are shared objects, whose status lags behind the store."""

import json
from dataclasses import replace
from functools import partial

from simulation.rounds import SimulatedDriver, observed
from simulation.runner import AGAIN, Runner

from gradsharding._coordinator.rounds.results import unusable_updates
from gradsharding._coordinator.rounds.state.step import Intent
from gradsharding._coordinator.series.actions import rounds_to_delete
from gradsharding._coordinator.series.edits import members_of
from gradsharding._coordinator.series.stepping.step import DeleteRound, StartRound
from gradsharding.kube.invitations.secret import Copy


class Cluster:
    """The API server's objects. Every change of a round wakes the operators, as a watch does."""

    def __init__(self, world):
        self.rounds = {}
        self.terminating = set()
        self.recorded = (-1, 1)
        self.finished_spec = None
        self.status_lags = [0.0, 0.2, 1.5]
        """The seconds that a round's status may take to reach the operators."""
        self._world = world
        self._created = 0
        self._secrets = {}

    def lose_objects(self):
        """Forget the rounds and the series' status. The Secrets are in the backup."""
        self.rounds = {}
        self.terminating = set()
        self.recorded = (-1, 1)
        self.finished_spec = None

    def fill_secrets(self, deliveries):
        """Update the files that pods mount. A pod starts when it gets another document."""
        scheduler = self._world.scheduler
        for name, delivery in sorted(deliveries.items()):
            old = self._secrets.get(name)
            if old is not None and not old.is_outdated(delivery, scheduler.now):
                continue
            invitation = delivery.invitation
            self._secrets[name] = Copy(invitation, delivery.listed, delivery.version)
            site = self._world.sites[name]
            swapped = site.folder / "swapped"
            swapped.write_text(json.dumps(invitation.to_document()))
            swapped.replace(site.invitation)
            self._world.keys.locked_out.discard(name)
            if old is None or old.invitation.token != invitation.token:
                scheduler.count("new invitation in a Secret")
                site.start()

    def get(self, round_):
        """Return the current state of the object with this UID, or None."""
        current = self.rounds.get(round_.number)
        return current if current is not None and current.uid == round_.uid else None

    def create(self, round_):
        if round_.number not in self.rounds:
            self._created += 1
            uid = f"uid-{self._created}"
            self._store(replace(round_, uid=uid, opened=self._world.scheduler.now))

    def delete(self, round_):
        current = self.get(round_)
        if current is None or current.uid in self.terminating:
            return
        self.terminating.add(current.uid)
        self._store(current)
        for operator in self._world.runners.values():
            operator.wake_rounds()

    def report(self, round_, step):
        current = self.get(round_)
        if current is None or current.end is not None:
            return
        reported = observed(current, step)
        if step.committed is not None:
            reported = replace(reported, is_committed=True)
        if reported != current:
            self._store(reported)

    def _store(self, round_):
        self.rounds[round_.number] = round_
        if round_.end is not None and round_.uid in self.terminating:
            del self.rounds[round_.number]
        for operator in self._world.runners.values():
            operator.wake()


class Operator(Runner):
    in_process = False

    def __init__(self, world, name):
        super().__init__(world, name)
        self._cluster = world.cluster
        self._driven = set()

    def advance(self):
        cluster = self._cluster
        rounds = dict(cluster.rounds)
        for round_ in rounds.values():
            if round_.end is None and round_.uid not in self._driven:
                self._drive(round_)
        self._call_api("read the series")
        series = self.world.series
        recorded = cluster.recorded
        if cluster.finished_spec is series:
            self.adopt()
            return self.stepper.serve_finished(series)
        decision = self.step(series, rounds, recorded)
        position = decision.position
        if position is not None and position.number is not None:
            for old in rounds_to_delete(series, rounds, position.progress.current):
                cluster.delete(old)
            self._call_api("write the status")
            if series is not self.world.series or recorded != cluster.recorded:
                return AGAIN  # a conflict
            cluster.recorded = (position.number, position.tries)
            cluster.finished_spec = series if position.ended else None
        if position is not None:
            self.world.status = position
        match decision.command:
            case StartRound(round_):
                self._call_api(f"create round {round_.number}")
                cluster.create(round_)
            case DeleteRound(round_):
                self._call_api(f"delete round {round_.number}")
                cluster.delete(round_)
        return AGAIN if cluster.finished_spec is series else decision

    def _call_api(self, description):
        self.scheduler.before_request(description, is_write=True)

    def _drive(self, round_):
        world = self.world
        driver = SimulatedDriver(
            world,
            round_,
            unusable=partial(unusable_updates, world.bucket, round_.spec),
            members=lambda: members_of(world.series, round_.spec),
            awaits_silent=lambda: world.series.awaits_silent,
        )
        self._driven.add(round_.uid)
        actor = self.spawn(partial(self._reconcile, round_, driver))
        self.round_actors.append((actor, driver))

    def _reconcile(self, round_, driver):
        cluster = self._cluster
        current = cluster.get(round_)
        if current is None or current.end is not None:
            return None
        if not driver.is_due():
            return driver.delay
        step = driver.reconcile(Intent.DELETE if round_.uid in cluster.terminating else Intent.RUN)
        lag = self.scheduler.random.choice(cluster.status_lags)
        self.scheduler.spawn(self.process, partial(cluster.report, round_, step), lag)
        return None if step.finished else driver.delay
