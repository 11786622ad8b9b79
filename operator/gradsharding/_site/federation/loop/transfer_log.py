"""Log the size and duration of each download and upload."""

import logging
import time

from gradsharding.api.pointer import Pointer

log = logging.getLogger("gradsharding.client")


def log_transfer(pointer: Pointer, action: str, size: int, started: float) -> None:
    """``started`` is a time of ``time.monotonic``."""
    seconds = time.monotonic() - started
    log.info("round %d: %s %d bytes in %.1f s", pointer.round, action, size, seconds)
