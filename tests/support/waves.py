"""Check which of the coordinator's requests are concurrent, without measuring any time."""

import threading

PATIENCE = 20
"""Seconds after which a request that should have been concurrent counts as missing."""


class Waves:
    """A store hook that holds the coordinator's requests until their expected wave is complete.

    A coordinator that sends a wave's requests one after another never completes it.
    ``expected`` separates the waves by commas, and their requests by spaces.
    """

    def __init__(self, expected):
        self.expected = [sorted(wave.split()) for wave in expected.split(",")]
        self.seen, self._held = [], []
        self._released = threading.Condition()

    def __call__(self, op, _key=None):
        if op.startswith("http"):  # a reducer's request
            return
        with self._released:
            number = len(self.seen)
            self._held.append(op)
            if len(self._held) == len(self.expected[number]):
                self.seen.append(sorted(self._held))
                self._held = []
                self._released.notify_all()
            is_complete = self._released.wait_for(lambda: len(self.seen) > number, PATIENCE)
            assert is_complete, f"wave {number} is {self._held}, not {self.expected[number]}"

    def requests(self):
        ops = [op for wave in self.seen for op in wave if op != "delete"]
        gets = sum(op in ("get", "stat", "read", "read_first") for op in ops)
        return gets, len(ops) - gets
