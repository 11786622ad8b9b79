"""Check that a series waits only where waiting can help. Uses no product code.

If the sites that are present can fill a quorum, and the store takes their updates and the model,
the series goes on. A round that fails also lets it go on: ``lost_rounds`` judges those.
"""

from simulation.features import trainer_names
from simulation.lost_rounds import failure_in, max_renewals
from simulation.scheduler import require

SPARE_DEADLINES = 3
"""For a sample to grow, and for the runner and the sites to end their backoff after an outage."""


class Stalls:
    def __init__(self, world):
        self._world = world
        self._since = world.scheduler.now
        """When a round last ended, or the series last had a reason to wait."""

    def record_write(self, key):
        ledger = self._world.ledger
        has_succeeded = key.endswith(".manifest.json") and key in ledger.objects
        if has_succeeded or failure_in(ledger, key):
            self._since = self._world.scheduler.now

    def check(self):
        world = self._world
        now = world.scheduler.now
        if not self._must_go_on():
            self._since = now
            return
        waited = now - max(self._since, world.scheduler.disturbed_until, world.platform_returns)
        if waited > self._patience():
            message = f"round {world.pointer.round} still waits after {waited:.0f} s"
            status = world.status and world.status.message
            require(False, f"{message}, although {self.present} can fill its quorum: {status}")

    @property
    def present(self):
        """The trainers that run and have access."""
        world = self._world
        running = {name for name, site in world.sites.items() if site.process.is_alive}
        able = running - set(world.ledger.expired)
        return [name for name in trainer_names(world.spec) if name in able]

    def _must_go_on(self):
        world = self._world
        if world.pointer is None or world.pointer.has_ended or world.is_at_rest:
            return False
        has_runner = any(runner.process.is_alive for runner in world.runners.values())
        return has_runner and len(self.present) >= world.ledger.current_quorum

    def _patience(self):
        world = self._world
        deadline = world.spec["template"]["updates"]["deadlineSeconds"]
        training = max(site.training_seconds for site in world.sites.values())
        renewals = max_renewals(world.ledger, world.pointer.round)
        return (1 + renewals + SPARE_DEADLINES) * deadline + training
