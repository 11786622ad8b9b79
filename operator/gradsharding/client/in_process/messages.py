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
    if log.hasHandlers() or not _IN_TRIAL:
        log.warning(message)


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


class _SimulateHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        _tell_simulate(record.getMessage())


if _IN_TRIAL:
    logging.getLogger("gradsharding.client").addHandler(_SimulateHandler(logging.WARNING))
