"""Check that a fault that passes costs no round, in a series as ``init`` writes it.

The exception is a secure round whose sites drop out after their key exchange. A site enters such a
round only once, so waiting could not save it.
"""

import json
import re

from simulation.features import init_policy
from simulation.outages import RUNNERS, SITES
from simulation.scheduler import require

OUTCOME = re.compile(r"(\d+)/.+/outcome\.json")
KEYS_MESSAGE = re.compile(r"(\d+)/updates/\.secure/keys/\w+\.json")

RECOVERY_SECONDS = 35
"""After an outage, a site may still have to end its backoff, and to train."""


class LostRounds:
    def __init__(self, world):
        self.excused = set()
        self._world = world
        self._is_promised = world.has_real_loops and init_policy().items() <= world.spec.items()
        self._entered = {}
        """When the first site sent its keys, by round."""
        self._site_started = 0.0

    def record_start_of_site(self):
        self._site_started = self._world.scheduler.now

    def record_write(self, key):
        world = self._world
        stored = world.ledger.objects.get(key)
        if stored is None or not self._is_promised:
            return
        if message := KEYS_MESSAGE.fullmatch(key):
            self._entered.setdefault(int(message[1]), world.scheduler.now)
        elif outcome := OUTCOME.fullmatch(key):
            self._check_outcome(int(outcome[1]), json.loads(stored.body))

    def _check_outcome(self, number, outcome):
        reason = outcome.get("reason")
        if not reason or number in self.excused or number in self._world.ledger.manifests:
            return
        if reason == "Deleted":
            return  # the operator replaces a round to widen its sample, and the updates stay
        is_excused = reason == "QuorumNotMet" and self._has_dropouts(number)
        require(is_excused, f"a fault costs round {number}: {reason}: {outcome['message']}")
        self._world.scheduler.count("secure round lost to dropouts")
        self.excused.add(number)

    def _has_dropouts(self, number):
        """Return whether a site has lost its secrets, or is cut off without the runner's knowledge."""
        world = self._world
        if number not in self._entered:
            return False
        are_running = all(site.process.is_alive for site in world.sites.values())
        if not are_running or self._site_started > self._entered[number]:
            return True
        has_exchanged = f"{number}/updates/.secure/keys.json" in world.ledger.objects
        return has_exchanged and any(map(self._keeps_sites_away, world.outages.history))

    def _keeps_sites_away(self, outage):
        world = self._world
        hits_sites = not {SITES, *world.sites}.isdisjoint(outage.parties)
        is_recent = world.scheduler.now < outage.end + RECOVERY_SECONDS
        return hits_sites and is_recent and RUNNERS not in outage.parties

    def check_end(self):
        world = self._world
        if self._is_promised:
            lost = set(range(1, world.spec["rounds"] + 1)) - set(world.ledger.counted)
            require(lost <= self.excused, f"the series ends without the rounds {sorted(lost)}")
