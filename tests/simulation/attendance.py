"""Decide whose updates a round has to use, and when it may close, without reading its plan.

No transaction spans a listing and a plan, so a round is judged by the updates that the store held,
and the members that the user had named, when its runner last listed them.
"""

import json
import re
from collections import defaultdict
from dataclasses import dataclass, field

from simulation.features import trainer_names
from simulation.samples import stored_record, within
from simulation.scheduler import require

DECISION = re.compile(r"(?P<number>\d+)/.+\.round/(?P<uid>.+)/1/(?P<name>plan|outcome)\.json")
SURVIVORS = re.compile(r"(\d+)/updates/\.secure/update\.json")


@dataclass
class View:
    """What the store has shown one actor. The updates and members are by round."""

    updates: dict = field(default_factory=dict)
    members: dict = field(default_factory=dict)
    sitting_out: dict = field(default_factory=dict)
    sample: tuple | None = None
    outage_seconds: float = 0.0
    outage_end: float = 0.0


class Attendance:
    def __init__(self, ledger, scheduler):
        self._ledger = ledger
        self._scheduler = scheduler
        self._views = defaultdict(View)
        self.clock_jumps = 0.0
        """The sum of the jumps of a runner's clock. A round with a quorum may close this early."""
        self._opened = {}
        self._quorums = {}
        self._decisions = {}
        self._closed_with = {}
        """The updates of each attempt, by its UID."""
        self._ever_expired = set()
        self._is_secure = "secureAggregation" in ledger.specs[0]
        self._survivors = {}
        """The updates with which each secure round closed its Update phase."""

    @property
    def _view(self):
        return self._views[self._scheduler.actor.owner]

    def record_opening(self, owned):
        # A runner that stalls after announcing the round starts it later than its rival.
        self._opened[owned.number] = min(owned.opened, self._opened.get(owned.number, owned.opened))
        self._quorums.setdefault(owned.number, owned.spec.updates.min_count)

    def quorum_at_opening(self, number):
        return max(self._quorums[number], self._ledger.current_quorum)

    def deadlines_waited(self, number):
        """An edit races with the start of a round, so the shortest deadline so far applies."""
        seconds = min(spec["template"]["updates"]["deadlineSeconds"] for spec in self._ledger.specs)
        outage_seconds = self._view.outage_seconds
        waited = self._scheduler.now - self._opened[number] - outage_seconds
        return round(waited + self.clock_jumps, 3) / seconds

    def record_sample(self, sample):
        self._view.sample = sample

    def record_request(self, runner, operation, key):
        if key.endswith("/.expired.json"):
            self._ever_expired.update(self._ledger.expired)
        if operation == "list" and (prefix := re.fullmatch(r"(\d+)/updates/", key)):
            number = int(prefix[1])
            view = self._view
            view.updates[number] = self._ledger.stored_updates(number)
            view.sitting_out[number] = self._ledger.sitting_out(number)
            view.members[number] = within(view.sample, trainer_names(runner.spec))
        elif operation == "put_new" and (survivors := SURVIVORS.fullmatch(key)):
            number = int(survivors[1])
            self._survivors.setdefault(number, self._eligible(number))
        elif operation == "put_new" and (decision := DECISION.fullmatch(key)):
            stored = self._ledger.objects[key]
            if self._decisions.get(key) is stored:
                return  # another runner was first
            self._decisions[key] = stored
            number = int(decision["number"])
            if decision["name"] == "plan":
                self._close(number, decision["uid"])
            elif json.loads(stored.body)["reason"] == "QuorumNotMet" and not self._is_secure:
                self._check_missed_quorum(number)

    def record_outage(self, until):
        """Note that the store rejects the moving actor's keys until this time."""
        view = self._view
        view.outage_seconds += max(0.0, until - max(self._scheduler.now, view.outage_end))
        view.outage_end = until

    def record_fold(self, uid):
        """Leave out the updates that were replaced or deleted before the reducer could read them."""
        ledger = self._ledger
        updates = filter(ledger.is_stored, self._closed_with[uid])
        ledger.folded[uid] = [ledger.updates[update] for update in updates]

    def _check_missed_quorum(self, number):
        message = f"round {number} fails"
        count = len(self._eligible(number))
        require(count < self.quorum_at_opening(number), f"{message} with a quorum of {count}")
        require(self._may_end(number), f"{message} before its deadline")
        reserve = self._reserve(number)
        require(not reserve, f"{message}, although it could also sample {sorted(reserve)}")

    def _reserve(self, number):
        """Return the members that could always have joined a sample that was never widened."""
        sample = self._view.sample
        record = stored_record(self._ledger, number)
        if sample is None or record is None or record.get("is_widened"):
            return set()
        trainers = set.intersection(*(set(trainer_names(spec)) for spec in self._ledger.specs))
        return trainers - set(sample) - self._ever_expired

    def _close(self, number, uid):
        if self._is_secure:  # a site that has missed a phase is not awaited
            self._closed_with[uid] = self._survivors[number]
            return
        updates = self._eligible(number)
        members = self._view.members[number]
        message = f"round {number} closes with {len(updates)} of {len(members)} updates"
        require(len(updates) >= self._ledger.current_quorum, f"{message}, below its quorum")
        require(self._may_end(number), f"{message} before its deadline")
        self._closed_with[uid] = updates

    def _may_end(self, number):
        """Before its deadline, a round needs an update or a notice of every member."""
        view = self._view
        delivered = {self._ledger.updates[update].site for update in self._eligible(number)}
        awaited = set(view.members[number]) - delivered - view.sitting_out[number]
        return not awaited or self.deadlines_waited(number) >= 1

    def _eligible(self, number):
        """List the newest update of each member, unless a round has used it or a newer one."""
        ledger = self._ledger
        view = self._view
        awaited = set(view.members[number])
        updates = []
        for origin in range(number, max(0, number - ledger.max_staleness - 1), -1):
            if origin < number and origin in ledger.dropped and number not in ledger.dropped:
                break
            if origin < number and origin in ledger.manifests:
                awaited -= {training.site for training in ledger.participants(origin)}
                awaited -= self._rejected_as_strangers(origin)
            # A runner must not get rid of a late update by not listing its prefix.
            found = view.updates.get(origin, ledger.stored_updates(origin))
            updates += [update for site, update in found.items() if site in awaited]
            awaited -= set(found)
        return updates

    def _rejected_as_strangers(self, number):
        """An update that was rejected because its site was no member does not return as a late one."""
        manifest = self._ledger.manifests[number]
        rejected = {row["etag"] for row in manifest["rejected"]}
        updates = self._ledger.stored_updates(number)
        sites = {site for site, update in updates.items() if update.etag in rejected}
        return sites - set(manifest["members"])
