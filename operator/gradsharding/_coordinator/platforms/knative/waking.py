"""Limit the pods that an operator starts for rounds that have no work yet. No I/O.

One request is enough to wake a function. The activator reports it to the autoscaler at once, which
then asks for the Service's activation scale until the request has left its window of 60 seconds.
"""

from typing import NamedTuple

WINDOW_SECONDS = 60.0
"""Knative's default for how long one request keeps the pods."""

REPEAT_SECONDS = 15.0
"""Rounds that share a function send no further request for this long."""

MAX_PODS = 64
"""The most pods of woken functions without work. A larger function may be woken alone."""

FunctionKey = tuple[str, str]
"""The namespace and name of a Service."""


class _Wake(NamedTuple):
    at: float
    pods: int


class WakeBudget:
    """The functions that were woken within the window, and have had no work since."""

    def __init__(self) -> None:
        self._woken: dict[FunctionKey, _Wake] = {}

    def admit(self, function: FunctionKey, pods: int, now: float) -> bool:
        """Return whether to wake a function at this monotonic time, and if so, count its pods."""
        self._woken = {
            key: wake for key, wake in self._woken.items() if now - wake.at < WINDOW_SECONDS
        }
        own = self._woken.get(function)
        if own is not None and now - own.at < REPEAT_SECONDS:
            return False
        others = sum(wake.pods for key, wake in self._woken.items() if key != function)
        if others and others + pods > MAX_PODS:
            return False
        self._woken[function] = _Wake(now, pods)
        return True

    def note_work(self, function: FunctionKey) -> None:
        """Stop counting a function whose pods a round now needs."""
        self._woken.pop(function, None)
