"""Check that a fault that passes costs no round, in a series as ``init`` writes it.

A round may be lost in these cases:

- So many sites have declined it, by sitting out or with a rejected update, that the others could
  not fill its quorum.
- Those sites and the updates together reach its quorum, and its renewals for the others are used up.
- It is secure, and its sites drop out after their key exchange. They cannot enter it again then.
- It is secure, and the user lowers ``minCount``, which only the following rounds can adopt.
"""

import json
import re

from simulation.features import init_policy, trainer_names
from simulation.outages import RUNNERS, SITES
from simulation.scheduler import require

OUTCOME = re.compile(r"(\d+)/.+/outcome\.json")
KEYS_MESSAGE = re.compile(r"\d+/updates/\.secure/keys/\w+\.json")
PUBLISHED_KEYS = re.compile(r"(\d+)/updates/\.secure/keys\.json")

RECOVERY_SECONDS = 35
"""After an outage, a site may still have to end its backoff, and to train."""

FIRST_RENEWALS = 3
MOST_RENEWALS = 96


def max_renewals(ledger, number):
    """Return the renewals of a round that enough sites have responded to."""
    skipped = max(0, number - 1 - ledger.before(number))
    return min(FIRST_RENEWALS * 2**skipped, MOST_RENEWALS)


def failure_in(ledger, key):
    """Return the outcome under a key if it fails a round, or else None."""
    if not OUTCOME.fullmatch(key) or key not in ledger.objects:
        return None
    outcome = json.loads(ledger.objects[key].body)
    # The operator deletes and replaces a round to widen its sample, and the updates stay.
    return outcome if outcome.get("reason") not in (None, "", "Deleted") else None


class LostRounds:
    def __init__(self, world):
        self.excused = set()
        self._world = world
        self._is_promised = world.has_real_loops and init_policy().items() <= world.spec.items()
        self._senders = {}
        """The process that has the secrets of each Keys message."""
        self._exchanged = {}
        """The processes whose keys each secure round relies on."""

    def record_write(self, key):
        world = self._world
        stored = world.ledger.objects.get(key)
        if stored is None or not self._is_promised:
            return
        if KEYS_MESSAGE.fullmatch(key):
            self._senders[json.loads(stored.body)["signed"]] = world.scheduler.process
        elif published := PUBLISHED_KEYS.fullmatch(key):
            messages = json.loads(stored.body)["messages"].values()
            self._exchanged[int(published[1])] = [self._senders[text] for text in messages]
        elif failure := failure_in(world.ledger, key):
            self._check_failure(int(OUTCOME.fullmatch(key)[1]), failure)

    def _check_failure(self, number, outcome):
        if number in self.excused or number in self._world.ledger.manifests:
            return
        reason = outcome["reason"]
        excuse = self._excuse(number) if reason == "QuorumNotMet" else None
        require(excuse, f"a fault costs round {number}: {reason}: {outcome['message']}")
        self._world.scheduler.count(f"round lost to {excuse}")
        self.excused.add(number)

    def _excuse(self, number):
        world = self._world
        ledger = world.ledger
        declined = ledger.declined(number)
        quorum = world.attendance.quorum_at_opening(number)
        if len(set(trainer_names(world.spec)) - declined) < quorum:
            return "sites that declined"
        if world.series.secure and quorum > ledger.current_quorum:
            return "a lowered minCount"
        if number in self._exchanged:
            return "dropouts" if self._has_dropouts(number, declined) else None
        unusable = declined | ledger.rejected_late(number)
        responded = unusable | ledger.delivered(number) | self._with_keys(number)
        has_responses = bool(unusable) and len(responded) >= ledger.current_quorum
        share = 0.5 if world.series.secure else 1  # a secure round renews at half time
        deadlines = 1 + max_renewals(ledger, number)
        has_waited = world.attendance.deadlines_waited(number) >= share * deadlines
        if has_responses and has_waited:
            return "the limit on renewals"
        return None

    def _with_keys(self, number):
        """Return the sites that have sent their keys for a secure round."""
        world = self._world
        folder = f"{number}/updates/.secure/keys/"
        return {name for name in world.sites if f"{folder}{name}.json" in world.ledger.objects}

    def _has_dropouts(self, number, declined):
        """Return whether a site has left, or is cut off without the runner's knowledge."""
        processes = self._exchanged[number]
        if any(not process.is_alive or process.name in declined for process in processes):
            return True
        return any(map(self._keeps_sites_away, self._world.outages.history))

    def _keeps_sites_away(self, outage):
        world = self._world
        hits_sites = not {SITES, *world.sites}.isdisjoint(outage.parties)
        is_recent = world.scheduler.now < outage.end + RECOVERY_SECONDS
        return hits_sites and is_recent and RUNNERS not in outage.parties

    def check_end(self):
        world = self._world
        if not self._is_promised:
            return
        is_stopped = world.status.number in self.excused
        last = world.status.number if is_stopped else world.spec["rounds"]
        lost = set(range(1, last + 1)) - set(world.ledger.counted)
        require(lost <= self.excused, f"the series ends without the rounds {sorted(lost)}")
