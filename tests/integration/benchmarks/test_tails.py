"""Check that the link's faults do what their names say, and run the suite on tiny inputs."""

import http.client
import sys
from contextlib import closing

import pytest
from reporting import formatting, pages
from suites.tails.cases import FAULTS, Setting
from suites.tails.link import Conditions, link
from suites.tails.main import measure
from support.scripted_server import Reply, serving

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the watchdog needs Linux")

BODY = bytes(range(256)) * 4096
RANGE = {"Range": f"bytes=0-{len(BODY) - 1}"}


def test_dead_connection_falls_silent_halfway_and_the_next_one_works():
    conditions = Conditions(0, 20e6, FAULTS["dead_get"].fault)
    with serving(lambda _: Reply(206, BODY)) as (store, _), link(store, conditions) as relay:
        with closing(http.client.HTTPConnection(*relay.server_address, timeout=60)) as first:
            first.request("GET", "/key", headers=RANGE)
            response = first.getresponse()
            assert response.read(len(BODY) // 4) == BODY[: len(BODY) // 4]
            first.sock.settimeout(0.5)
            with pytest.raises(TimeoutError):
                response.read()
        with closing(http.client.HTTPConnection(*relay.server_address, timeout=60)) as second:
            second.request("GET", "/key", headers=RANGE)
            assert second.getresponse().read() == BODY
    assert (relay.requests, relay.struck) == (2, 1)


@pytest.mark.server
def test_suite_runs_on_tiny_inputs(tmp_path):
    setting = Setting(
        clients=2,
        shards=2,
        shard_mib=5,
        site_mib=1,
        rate=20_000_000,
        round_trip=0,
        site_round_trip=0,
        slowdown=2,
        throughput_mib=16,
        throughput_pairs=1,
    )
    parts = list(measure(["dead_get", "slow_link", "throughput"], setting, tmp_path))

    fault, control, _ = (part["results"] for part in parts)
    assert fault["disturbed"]["repeats"] >= 1
    assert control["activities"]["upload"]["unwatched"]["bytes"] > 1 << 20
    text = pages.render("micro/_tails_tables.md", parts=parts)
    assert formatting.MISSING not in text
    for row in (FAULTS["dead_get"].label, "A uniformly slow link", "Streamed"):
        assert f"| {row} |" in text
