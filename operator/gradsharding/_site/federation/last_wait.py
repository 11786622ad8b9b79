"""Keep the settings of the last ``wait``, which also apply to the calls that follow it."""

from gradsharding._site.transport.connection.waiting import POLL_SECONDS, Tell, warn


class LastWait:
    """Where a site's messages go, and how often it polls.

    Attributes:
        tell: The callback for messages.
        poll_seconds: The longest pause between reads.
    """

    def __init__(self) -> None:
        self.tell: Tell = warn
        self.poll_seconds: float = POLL_SECONDS
        self._warnings: set[str] = set()
        self._last_report: tuple[str, Tell] | None = None

    def report(self, message: str, tell: Tell | None = None) -> None:
        """Pass on a message, unless that callback has just received it. ``tell`` overrides ours."""
        callback = self.tell if tell is None else tell
        if self._last_report != (message, callback):
            self._last_report = (message, callback)
            callback(message)

    def warn_once(self, message: str) -> None:
        """Pass on a warning that would otherwise recur in every round."""
        if message not in self._warnings:
            self._warnings.add(message)
            self.tell(f"warning: {message}")  # ``simulate`` shows the lines that start like this
