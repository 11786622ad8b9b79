"""One simulated federation, and what its user can do. Start reading here.

``scheduler`` moves the ``sites`` and the runners (``local_runner`` or ``cluster``). Every request
passes through this module, which keeps the ``ledger`` and checks the ``invariants``, the rounds'
``attendance``, the ``evaluations``, ``retention`` and the runners' ``promptness``. A scenario calls
the user's methods itself, and ``seeds`` draws them from ``events``.

With ``has_real_loops``, the runners (``real_loops``) and the sites (``joining_site``) also wait and
retry with the product's code. Such a world can have ``outages`` and secure rounds, and must have
neither ``lost_rounds`` nor ``stalls``. Every world checks its models' ``lineage``.
"""

import json
import random
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
import safetensors.numpy
from simulation import invariants
from simulation.attendance import Attendance
from simulation.cluster import Cluster, Operator
from simulation.determinism import deterministic, scheduled_threads
from simulation.duplicates import Duplicates
from simulation.evaluations import Evaluations
from simulation.features import BUCKET, edited, member_names, parse
from simulation.joining_site import JoiningSite
from simulation.keys import StoreKeys
from simulation.ledger import POINTER, Ledger, model_key, round_of
from simulation.lineage import Lineage
from simulation.local_runner import LocalRunner
from simulation.lost_rounds import LostRounds
from simulation.network import Network
from simulation.oracle import MIN_QUANTIZED
from simulation.outages import Outages
from simulation.promptness import Promptness
from simulation.real_loops import RealOperator, RealRun
from simulation.retention import Retention
from simulation.samples import Samples
from simulation.scheduler import Scheduler, Violation, require
from simulation.sites import Site
from simulation.stalls import Stalls
from simulation.uploads import Uploads
from support.memory_store import MemoryStore

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._coordinator.series.history_limits import DEFAULT_LIMITS
from gradsharding._coordinator.series.restart_record import with_restarts
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.errors.reason import Reason

RUNNERS = {"run": LocalRunner, "operator": Operator}
REAL_RUNNERS = {"run": RealRun, "operator": RealOperator}
MAIN = "main"
RIVAL = "rival"
DAY = 86_400
PATIENCE_SECONDS = 600
WRITES = {"put", "put_new", "put_over", "delete", "complete_upload", "http PUT"}
AT_REST = (
    Reason.FINISHED,
    Reason.ROUND_FAILED,
    Reason.NO_SCORES,
    Reason.SUSPENDED,
    Reason.MODEL_MISSING,
    Reason.MEMBERS_EXPIRED,
    Reason.OUTPUT_EXISTS,
    Reason.INVALID_SPEC,
)


@contextmanager
def simulated(mode, spec, seed=0, limits=DEFAULT_LIMITS, has_real_loops=False):
    """Yield a world whose runner and sites are about to make their first move."""
    with ExitStack() as stack:
        store = stack.enter_context(MemoryStore())
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        scheduler = Scheduler(random.Random(seed))
        world = World(mode, spec, scheduler, store, Path(folder), limits, has_real_loops)
        world.network = Network(store, scheduler, world.outages)
        stack.enter_context(deterministic(scheduler, world.network, folder, seed))
        if has_real_loops:
            stack.enter_context(scheduled_threads(world))
        stack.callback(world.stop_sites)
        world.start()
        yield world


class World:
    def __init__(self, mode, spec, scheduler, store, folder, limits, has_real_loops):
        self.has_real_loops = has_real_loops
        self.mode = mode
        self.spec = spec
        self.series = parse(spec)
        self.scheduler = scheduler
        self.store = store
        self.folder = folder
        self.limits = limits
        self.bucket = store.bucket(BUCKET)
        # The product sees two buckets, and the checks one set of keys.
        updates_name = spec["template"]["updates"]["bucket"]
        store.buckets[updates_name] = store.content(BUCKET)
        self.updates_bucket = self.bucket if updates_name == BUCKET else store.bucket(updates_name)
        self.ledger = Ledger(store.content(BUCKET).objects)
        self.ledger.specs.append(spec)
        self.attendance = Attendance(self.ledger, scheduler)
        self.lineage = Lineage(self.ledger)
        self.lost_rounds = LostRounds(self)
        self.stalls = Stalls(self)
        self.outages = Outages(scheduler, store.origin, self.ledger)
        self.samples = Samples(self.ledger)
        self.evaluations = Evaluations(self.ledger, scheduler)
        self.retention = Retention(self)
        self.duplicates = Duplicates(self)
        self.uploads = Uploads(self)
        self.cluster = Cluster(self)
        self.keys = StoreKeys(self)
        self.runners = {}
        self.sites = {}
        self.pointer = None
        self.pointer_written = 0.0
        self.offered_as_best = set()
        self.status = None
        """The position that the user was last shown for the current spec."""
        self.losses = list(range(100, 0, -1))
        """What every site reports in its updates for the model of each round."""
        self.test_noise = lambda _site, _number: 0
        """By how much a site's evaluation of a model differs from that."""
        self.platform_returns = 0.0
        self.has_expired = False
        self.lost_outputs = set()
        """What rounds had stored, but not yet committed, when they were lost in a restore."""
        self.round_timing = Timing(quickest=0.5).in_series()
        """Quicker peeks would only cost CPU time. A test of requests sets the product's default."""
        self.tuning = Tuning()
        """The planning limits of the real loops."""
        self.invoked = []
        """The tasks that their functions were given."""
        # The real loops back off for minutes, so they need not be prompt.
        scheduler.check = self.stalls.check if has_real_loops else Promptness(self).check
        store.now = scheduler.clock
        store.before = self._before_request
        store.after = self._after_request

    def start(self):
        model = {"bias": np.full(8, 10, np.float32)}
        if "compression" in self.spec:
            model["weight"] = np.full(MIN_QUANTIZED, 10, np.float32)
        self.bucket.put(model_key(0), safetensors.numpy.save(model))
        self.start_runner()
        self.start_sites()

    def metrics(self, number):
        return {"loss": self.losses[number], "accuracy": 1 / self.losses[number]}

    def tell(self, message):
        """Trace a message of the product, without the store's port, which differs in a replay."""
        self.scheduler.log(message.replace(self.store.origin, "STORE"))

    # What happens to a runner's machine

    def jump_clock(self, seconds, name=MAIN):
        self.scheduler.log(f"the clock of {name} jumps by {seconds} s")
        self.scheduler.clock_errors[name] += seconds
        self.attendance.clock_jumps += abs(seconds)

    def sleep_runner(self, seconds, name=MAIN):
        """Suspend its machine, as closing a laptop does."""
        self.scheduler.log(f"{name} sleeps for {seconds} s")
        process = self.runners[name].process
        process.frozen_until = max(process.frozen_until, self.scheduler.now) + seconds
        process.slept += seconds
        self.scheduler.disturb(process.frozen_until - self.scheduler.now)

    # What the user does

    def start_runner(self, name=MAIN):
        self.stop_runner(name)
        kinds = REAL_RUNNERS if self.has_real_loops else RUNNERS
        self.runners[name] = kinds[self.mode](self, name)
        if self.cluster.finished_spec is not self.series:
            self.status = None

    def stop_runner(self, name=MAIN):
        if runner := self.runners.pop(name, None):
            runner.process.is_alive = False

    def replace_crashed(self, runner):
        if self.runners.get(runner.process.name) is runner:
            self.start_runner(runner.process.name)

    def start_site(self, name, lifetime=DAY):
        """Start or restart a site. A member gets a new invitation."""
        if name not in self.sites:
            kind = JoiningSite if self.has_real_loops else Site
            self.sites[name] = kind(self, name)
        site = self.sites[name]
        if self.mode == "operator" and name in self.series.invitation_secrets:
            return  # it starts once the operator has filled its Secret
        if "members" in self.spec:
            series = with_restarts(self.series, self.bucket)
            buckets = (self.updates_bucket, self.bucket, self.bucket)
            access = MemberServices(series, *buckets, self.scheduler.clock)
            invitation = access.invite(name, lifetime, replaces=False).invitation
            site.invitation.write_text(json.dumps(invitation.to_document()))
            self.keys.locked_out.discard(name)
        site.start()

    def start_sites(self):
        for name in member_names(self.spec):
            self.start_site(name)

    def stop_sites(self):
        for site in self.sites.values():
            site.stop()

    def edit(self, **changes):
        """Change the spec. A second ``run`` has its own file, which keeps the older one."""
        self.scheduler.log(f"edit {changes}")
        self._set_spec(edited(self.spec, changes))
        if not self.runners[MAIN].process.is_alive:
            self.start_runner()
        for name, runner in self.runners.items():
            if name == MAIN or self.mode == "operator":
                runner.spec = self.spec
                runner.series = self.series
            runner.wake()
            runner.wake_rounds()

    def lower_min_count(self, count):
        template = self.spec["template"]
        updates = template["updates"] | {"minCount": count}
        self.edit(template=template | {"updates": updates})

    def discard(self, number, **changes):
        invariants.check_models(self)  # the oracle follows only the rounds that count
        entries = {*self.spec.get("discardedRounds", ()), number}
        self.edit(discardedRounds=sorted(entries), **changes)

    def retry_failed_round(self):
        if self.mode == "run":
            self.start_runner()
        elif failed := self.cluster.rounds.get(self.status.number):
            self.cluster.delete(failed)
            self.status = None

    def delete_folder(self, number):
        self.ledger.deleted_by_user.add(number)
        self.bucket.delete([key for key in self.ledger.objects if round_of(key) == number])

    def expire_access(self):
        """Leave the series without a runner for longer than any URL lasts."""
        self.stop_runner(RIVAL)
        self.scheduler.sleep(8 * DAY)
        self.has_expired = True
        self.start_runner()

    def restore(self, spec=None, mode=None):
        """Lose all but the store and the sites, and start again from a backup of the spec.

        The operator deletes restored rounds without running them, so none is created here.
        """
        for name in list(self.runners):
            self.stop_runner(name)
        self.cluster.lose_objects()
        self.lost_outputs |= self.ledger.uncommitted_outputs()
        self.mode = mode or self.mode
        self._set_spec(spec or self.spec)
        self.start_runner()

    def _set_spec(self, spec):
        self.spec = spec
        self.series = parse(spec)
        self.ledger.specs.append(spec)
        self.status = None

    # Waiting

    def run_until(self, condition):
        is_reached = self.scheduler.run(PATIENCE_SECONDS, condition)
        require(is_reached, f"the series is stuck: {self.status and self.status.message}")

    def reach(self, number, state=SeriesState.COLLECTING):
        wanted = (number, state)
        self.run_until(lambda: self.pointer and (self.pointer.round, self.pointer.state) == wanted)

    @property
    def is_at_rest(self):
        return self.status is not None and self.status.reason in AT_REST

    def outlast_waits(self):
        """Run until the series is at rest. Each round may take as long as ``stalls`` allows."""
        self.scheduler.run(self.spec["rounds"] * 3 * PATIENCE_SECONDS, lambda: self.is_at_rest)

    def settle(self):
        """Run until the series ends or waits for the user, check that, and return the reason."""
        self.run_until(lambda: self.is_at_rest)
        self.scheduler.run(15)
        self.run_until(lambda: self.is_at_rest)
        invariants.check_end(self)
        return self.status.reason

    # The store's hooks. Other threads serve the reducer, whose requests have no fixed order.

    @property
    def _moving_runner(self):
        process = self.scheduler.process
        return process and self.runners.get(process.name)

    def _before_request(self, operation, key):
        if not self.scheduler.is_own_thread:
            return
        replacements = self.keys.replacements
        self.scheduler.before_request(f"{operation} {key}", operation in WRITES)
        runner = self._moving_runner
        if runner is None:
            return
        self.outages.check_runner(runner.process.name, operation, key)
        self.keys.authenticate(runner, replacements)
        if operation == "delete":
            for deleted in key.split(","):
                self.retention.check_deletion(runner, deleted)

    def _after_request(self, operation, key):
        if not self.scheduler.is_own_thread:
            return
        try:
            self._check_request(operation, key)
        except Violation as violation:
            self.scheduler.failure = (
                violation  # the product ignores the error of an abandoned thread
            )
            raise
        self.scheduler.after_request(operation in WRITES)

    def _check_request(self, operation, key):
        if operation in WRITES:
            document = self.ledger.access.get(key)
            self.ledger.record_write(key)
            self.lineage.record_write(key)
            self._damage_if_due(key)
            self.lost_rounds.record_write(key)
            self.stalls.record_write(key)
            self.samples.record_write(self._moving_runner, key)
            self.evaluations.record_write(self._moving_runner, key)
            self.retention.record_write(self._moving_runner, key)
            invariants.check_write(self, self._moving_runner, key)
            if self._moving_runner and self.ledger.access.get(key) != document:
                invariants.check_access(self._moving_runner, document, self.ledger.access[key])
                self.samples.check_access(self.ledger.access[key])
            if key == POINTER:
                self._follow_pointer()
        if runner := self._moving_runner:
            self.attendance.record_request(runner, operation, key)
            self.evaluations.record_request(runner, operation, key)
        self.uploads.record_request(self._moving_runner, operation, key)

    def _damage_if_due(self, key):
        stored = self.ledger.objects.get(key)
        training = stored and self.ledger.updates.get((key, stored.etag))
        if training and training.is_damaged:
            stored.body = bytes(stored.size)

    def _follow_pointer(self):
        new = Pointer.from_json(self.ledger.objects[POINTER].body, POINTER)
        if new == self.pointer:
            return
        writer = self._moving_runner
        self.scheduler.log(f"POINTER {new.round} {new.state} {new.model.key} {new.model.etag}")
        invariants.check_pointer(self, writer, self.pointer, new)
        self.uploads.check_pointer(writer, new)
        self.lineage.record_pointer(new)
        self.pointer = new
        if new.best is not None:
            self.offered_as_best.add(round_of(new.best.key))
        self.pointer_written = self.scheduler.now
        for runner in self.runners.values():
            runner.is_overtaken = runner.has_read_pointer and runner is not writer
        for site in self.sites.values():
            site.notice_pointer()
