"""What a healthy runner must do within seconds.

Deadlines and periodic steps repair a lost wake-up sooner or later, so the end of a series does not
show one. Here, each duty has a timer, which starts again after every fault.
"""

from simulation.evaluations import POLL_SECONDS, evaluation_seconds
from simulation.features import member_names, scorer_names, trainer_names
from simulation.ledger import round_of
from simulation.samples import within
from simulation.scheduler import require

from gradsharding.api.pointer import SeriesState
from gradsharding.errors.reason import Reason

PROMPT_SECONDS = 7.0
"""Two peeks, the reducer and a late status take up to 6 s. The shortest deadline is 8 s."""

IDLE_POLL_SECONDS = 30.0
_REFUSALS = (Reason.OUTPUT_EXISTS, Reason.INVALID_SPEC)


class Promptness:
    def __init__(self, world):
        self._world = world
        self._since = {}
        self._version = None

    def check(self):
        """Call it before and after every move."""
        world = self._world
        scheduler = world.scheduler
        if not self._is_healthy():
            scheduler.disturb()
        version = (world.ledger.writes, len(world.ledger.specs), world.keys.changed)
        if version != self._version:
            self._version = version
            self._since = {duty: self._since.get(duty, scheduler.now) for duty in self._duties()}
        for (duty, seconds), since in self._since.items():
            waited = scheduler.now - max(since, scheduler.disturbed_until)
            require(waited <= seconds, f"no runner has {duty} within {waited:.1f} s")

    def _is_healthy(self):
        """Return whether there are runners, all of which are running and have the user's spec."""
        world = self._world
        if world.status is not None and world.status.reason in _REFUSALS:
            return False  # it waits for the user, and ``check_end`` checks its reason
        now = world.scheduler.now
        return bool(world.runners) and all(
            runner.process.is_alive
            and runner.process.frozen_until < now
            and runner.spec is world.spec
            for runner in world.runners.values()
        )

    def _duties(self):
        """Yield what is left to do, with the seconds that it may take."""
        world = self._world
        members = member_names(world.spec)
        for document in world.ledger.access.values():
            if "revoked" not in document:
                yield from self._access_duties(document["member"], document["runner"], members)
        pointer = world.pointer
        if pointer is None or pointer.round > world.spec["rounds"]:
            return  # after ``rounds`` is lowered, the open round's result is no longer wanted
        if "evaluation" in world.spec:
            yield from self._evaluation_duties()
        trainers = within(pointer.sample, trainer_names(world.spec))
        if pointer.state is SeriesState.COLLECTING and self._is_complete(pointer, trainers):
            yield f"closed the complete round {pointer.round}", PROMPT_SECONDS
        if pointer.round in world.ledger.counted and round_of(pointer.model.key) < pointer.round:
            yield f"offered model {pointer.round}", PROMPT_SECONDS

    def _evaluation_duties(self):
        world = self._world
        ledger = world.ledger
        seconds = self._poll_seconds()
        turns = 0.0
        for number in [0, *ledger.counted]:
            if number > world.spec["rounds"] or not ledger.awaits_scores(number):
                continue
            if world.evaluations.is_complete(number, world.spec):
                yield f"frozen the complete evaluations of model {number}", seconds + turns
            elif "sampling" in world.spec:
                # A poll checks one site, and those that this earlier model awaits may come first.
                turns = POLL_SECONDS * (len(scorer_names(world.spec)) - 1)
            deadline = evaluation_seconds(world.spec)
            yield f"frozen the overdue evaluations of model {number}", deadline + seconds

    def _poll_seconds(self):
        world = self._world
        is_idle = world.series.suspend or (world.pointer is not None and world.pointer.has_ended)
        return PROMPT_SECONDS + (IDLE_POLL_SECONDS if is_idle else 0)

    def _access_duties(self, member, record, members):
        world = self._world
        if member not in members:
            # An invitation that no runner has admitted may wait for its member to be added.
            if record["admitted"] is not None:
                yield f"revoked the access of {member}", PROMPT_SECONDS
            return
        seconds = self._poll_seconds()
        if record["signed"] < world.keys.changed:
            yield f"signed the access of {member} with the new keys", seconds
        if member in world.keys.locked_out and member not in world.ledger.expired:
            yield f"reported that {member} is locked out", seconds

    def _is_complete(self, pointer, members):
        ledger = self._world.ledger
        updates = ledger.stored_uploads(pointer.round)
        usable = {site for site, update in updates.items() if update.etag not in pointer.unusable}
        if not usable.issuperset(members):
            return False
        if "members" in self._world.spec:
            return len(members) >= ledger.min_count
        # Without a list of members, an unknown site may still deliver in place of one that sits out.
        return len(usable.intersection(ledger.stored_updates(pointer.round))) >= ledger.min_count
