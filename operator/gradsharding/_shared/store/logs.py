"""The loggers whose warnings the command line displays. Users configure them by these names."""

import logging

outage_log = logging.getLogger("gradsharding.store.outages")
"""For when work waits for the store, and when it goes on."""

preflight_log = logging.getLogger("gradsharding.store.preflight")
"""For a guarantee or permission that the store lacks."""
