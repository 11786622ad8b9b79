"""The workload, and the faults and controls that it meets."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from suites.tails.link import Fault, Request

from gradsharding.store.s3.multipart import MIN_PART_BYTES

_LARGE_BYTES = 256 << 10


@dataclass(frozen=True)
class Setting:
    """Rates are bytes per second for each connection, and round trips are seconds."""

    clients: int = 4
    shards: int = 4
    shard_mib: int = 8
    site_mib: int = 20
    rate: int = 1_500_000
    round_trip: float = 0.04
    site_round_trip: float = 0.1
    slowdown: int = 10
    """The factor for the slow function and the uniformly slow link."""
    series_rounds: int = 12
    late_share: float = 0.01
    throughput_mib: int = 32
    throughput_clients: int = 20
    throughput_pairs: int = 15


class Case(NamedTuple):
    """One fault in an activity. ``party`` names the link that has it."""

    label: str
    activity: str
    party: str
    fault: Fault | None


def _large_get(request: Request) -> bool:
    return request.method == "GET" and request.size > _LARGE_BYTES


def _large_put(request: Request) -> bool:
    return request.method == "PUT" and request.size > _LARGE_BYTES


def _full_piece(request: Request) -> bool:
    """Spare a site's last part or range, which is so short that the others would hide its delay."""
    return request.size > MIN_PART_BYTES


def _plan_write(request: Request) -> bool:
    return request.method == "PUT" and "plan" in request.target.partition("?")[0]


TRICKLE = 50_000
OWN = "own"
"""The link of the coordinator or the site."""
REDUCERS = "reducers"
SLOW_FUNCTION = "slow function"

_GET_TRICKLES = Fault(_large_get, rate=TRICKLE)
_PUT_TRICKLES = Fault(_large_put, rate=TRICKLE)
_GET_DIES = Fault(_large_get, dies_after=0.5)
_PUT_DIES = Fault(_large_put, dies_after=0.5)
_PIECE_TRICKLES = Fault(_full_piece, rate=TRICKLE)
_PIECE_DIES = Fault(_full_piece, dies_after=0.5)

FAULTS = {
    "late_get": Case(
        "A reducer's GET starts 10 s late", "round", REDUCERS, Fault(_large_get, delay=10)
    ),
    "trickling_get": Case("A reducer's GET trickles", "round", REDUCERS, _GET_TRICKLES),
    "trickling_put": Case("A reducer's PUT trickles", "round", REDUCERS, _PUT_TRICKLES),
    "dead_get": Case("A reducer's GET dies silently", "round", REDUCERS, _GET_DIES),
    "dead_put": Case("A reducer's PUT dies silently", "round", REDUCERS, _PUT_DIES),
    "coordinator": Case(
        "The coordinator's write of the plan gets no response",
        "round",
        OWN,
        Fault(_plan_write, dies_after=0),
    ),
    "slow_function": Case("One function is ten times slower", "round", SLOW_FUNCTION, None),
    "trickling_upload": Case("A site's upload trickles", "upload", OWN, _PIECE_TRICKLES),
    "dead_upload": Case("A site's upload dies silently", "upload", OWN, _PIECE_DIES),
    "trickling_download": Case("A site's download trickles", "download", OWN, _PIECE_TRICKLES),
    "dead_download": Case("A site's download dies silently", "download", OWN, _PIECE_DIES),
}

CONTROLS = {"slow_link": "A uniformly slow link", "starved_store": "A starved store"}
ACTIVITIES = ("round", "upload", "download")
