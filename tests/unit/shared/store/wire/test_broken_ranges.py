"""A download whose connection breaks keeps the bytes that have arrived."""

import os
import re

import numpy as np
import pytest
from support.forward_proxy import CERTIFICATE, server_context
from support.reducer.object_server import ObjectServer, send_start_of_range

from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._site.transport.connection import operations
from gradsharding.client import Store

BODY = np.random.default_rng(0).bytes(3_000_000)
SENT = 2_000_000


def nothing(_connection):
    pass


def damage_tls(connection):
    """Make the client's read raise, as a reset, a timeout and the watchdog's cut do."""
    os.write(connection.fileno(), b"this is no TLS record")


@pytest.mark.parametrize("fault", [nothing, damage_tls])
def test_range_resumes_where_it_broke(fault):
    def send_start(handler):
        send_start_of_range(handler, BODY, SENT)
        handler.wfile.flush()
        fault(handler.connection)
        handler.close_connection = True

    def faults(*request):
        return send_start if request == ("GET", "b/model", 1) else None

    policy = RetryPolicy(tries=2, pause=0)
    with ObjectServer(faults, tls=server_context()) as server:
        etag = server.put("b/model", BODY)
        store = Store(server.origin, "b", "k", "s", ca_file=str(CERTIFICATE), retry_policy=policy)
        response = operations.read_range(store, "model", 0, len(BODY), etag)

    assert response.body == BODY
    resumed_at = int(re.search(r"\d+", server.headers[-1]["Range"])[0])
    assert 0.9 * SENT < resumed_at <= SENT
