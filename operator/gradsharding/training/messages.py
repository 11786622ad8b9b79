"""The logger through which a site reports to its user."""

import logging
import sys

log = logging.getLogger("gradsharding.training")


def tell(message: str) -> None:
    """Log a warning, which goes to standard error unless logging is configured."""
    log.warning(message)


def report(message: str) -> None:
    """Log progress. Unless logging is configured, print it, since Python shows only warnings then."""
    if log.hasHandlers() or log.level > logging.INFO:
        log.info(message)
    else:
        sys.stderr.write(f"gradsharding: {message}\n")
