"""The logger through which a site reports to its user."""

import logging
import os
import sys

log = logging.getLogger("gradsharding.training")

_IN_TRIAL = bool(os.environ.get("GRADSHARDING_TRIAL"))


def tell(message: str) -> None:
    """Log a warning, which goes to standard error unless logging is configured."""
    if _IN_TRIAL:
        _tell_simulate(message)
    if log.hasHandlers():
        log.warning(message)
    elif not _IN_TRIAL:  # Python's fallback handler shows no level
        log.warning("gradsharding: warning: %s", message.removeprefix("warning: "))


def report(message: str) -> None:
    """Log progress. Unless logging is configured, print it, since Python shows only warnings then."""
    if log.hasHandlers() or log.level > logging.INFO:
        log.info(message)
    else:
        sys.stderr.write(f"gradsharding: {message}\n")


def _tell_simulate(message: str) -> None:
    """Write a line that ``simulate`` takes from the site's log, however logging is configured."""
    text = " ".join(message.removeprefix("warning: ").splitlines())
    # The label must start a line, but a progress bar leaves its own unfinished.
    sys.stderr.write(f"\nwarning: {text}\n")


class _ClientHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if _IN_TRIAL:
            _tell_simulate(record.getMessage())
        elif not logging.getLogger("gradsharding").hasHandlers():
            tell(record.getMessage())


logging.getLogger("gradsharding.client").addHandler(_ClientHandler(logging.WARNING))
