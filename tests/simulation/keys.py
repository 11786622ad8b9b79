"""The store keys that the runners use, and the two ways in which an administrator changes them."""

from gradsharding._shared.store.credentials import Credentials
from gradsharding.errors import StoreRefused


class KeysRejected(StoreRefused):
    """The only refusal that a simulated runner retries. Any other fails the test."""


class StoreKeys:
    def __init__(self, world):
        self.changed = 0.0
        self.refused_until = 0.0
        self.replacements = 0
        self.locked_out = set()
        """The members whose invitation was signed with keys that no longer work."""
        self._world = world

    def add(self):
        """Give the runners a second access key, while the first keeps working."""
        store = self._world.store
        store.credentials = Credentials(store.credentials.access_key + "+", "secret")
        self.changed = self._world.scheduler.now

    def replace_secret(self, seconds):
        """Change the secret of the access key. The runners get the new one ``seconds`` later."""
        world = self._world
        old = world.store.credentials
        world.store.replace_keys(Credentials(old.access_key, old.secret_key + "+"))
        self.replacements += 1
        self.changed = world.scheduler.now
        self.refused_until = max(self.refused_until, self.changed + seconds)
        world.scheduler.disturb(seconds)
        if "members" in world.spec:
            self.locked_out = set(world.sites)
            world.has_expired = True

    def authenticate(self, runner, replacements):
        """Check a runner's request, which it signed after this many replacements."""
        world = self._world
        if replacements != self.replacements or world.scheduler.now < self.refused_until:
            world.attendance.record_outage(self.refused_until)
            world.evaluations.record_outage(runner, self.refused_until)
            raise KeysRejected("the store rejects the keys", "SignatureDoesNotMatch")
