"""Show log messages on stderr: store outages while a command retries, and a site's steps."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from gradsharding._shared.store.logs import outage_log, preflight_log
from gradsharding.cli.ui.terminal import print_error, printable


class _Handler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        # A progress bar replaces sys.stderr, and prints what is written to it above the bar.
        with suppress(OSError, ValueError):
            sys.stderr.write(printable(record.getMessage()) + "\n")
            sys.stderr.flush()


class _SiteHandler(_Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            print_error("warning", record.getMessage())
        else:
            super().emit(record)


@contextmanager
def showing_outages(enabled: bool = True) -> Iterator[None]:
    """Print when a store becomes unreachable, responds again, or lacks a guarantee.

    Also print when botocore cannot be configured as intended.
    """
    handler = _Handler()
    botocore_log = logging.getLogger("gradsharding.botocore")
    warning_handler = _SiteHandler(logging.WARNING)
    if enabled:
        outage_log.addHandler(handler)
        preflight_log.addHandler(warning_handler)
        botocore_log.addHandler(warning_handler)
    try:
        yield
    finally:
        outage_log.removeHandler(handler)
        preflight_log.removeHandler(warning_handler)
        botocore_log.removeHandler(warning_handler)


@contextmanager
def showing_site_log(is_verbose: bool) -> Iterator[None]:
    """Print a site's warnings, and if verbose its renewals, phases, transfers and waits."""
    log = logging.getLogger("gradsharding.client")
    handler = _SiteHandler()
    level = log.level
    if not log.isEnabledFor(logging.DEBUG):  # with --debug, everything is printed anyway
        log.addHandler(handler)
        log.setLevel(logging.INFO if is_verbose else logging.WARNING)
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.setLevel(level)
