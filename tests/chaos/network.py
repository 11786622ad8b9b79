"""Disturb the requests to the store. Each fault yields the first one that it hit, or None."""

from contextlib import contextmanager

from chaos.schedule import FUNCTION, NEARLY_FILL, OPERATOR, SITES
from support.e2e.outages import DOCUMENT_BYTES

WAIT_SECONDS = 30
"""How long a fault waits for its first request, which may be that of the next round."""


class Network:
    def __init__(self, outages, wait_seconds=WAIT_SECONDS):
        self._outages = outages
        self._wait_seconds = wait_seconds

    def cut(self, fault):
        cuts = {
            OPERATOR: self._outages.cut_operator,
            FUNCTION: self._outages.cut_functions,
            SITES: self._outages.cut_sites,
        }
        return self._await_request(cuts[fault.target]())

    def fill(self, fault):
        free_bytes = DOCUMENT_BYTES if fault.action == NEARLY_FILL else 0
        return self._await_request(self._outages.fill_store(free_bytes))

    @contextmanager
    def _await_request(self, outage):
        with outage as hold:
            if not hold.receives(1, self._wait_seconds):
                yield None
                return
            # The key is left out, because that of an access document is a secret.
            request = hold.requests[0]
            yield f"a {request.method} of {request.size} bytes"
