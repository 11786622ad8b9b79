"""Price the polls of a series while a round waits for its updates, for ``plan``. No I/O.

The counts follow from the schedules of the runner and of ``join``, and
``tests/simulation/test_budgets.py`` compares them with the requests of a whole series.
"""

from collections.abc import Callable
from dataclasses import dataclass

from gradsharding._coordinator.members import keeper
from gradsharding._coordinator.members.receipts import CHECK_SECONDS
from gradsharding._coordinator.members.update_watch import WATCH_SECONDS
from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES
from gradsharding._coordinator.rounds.state.timing import DEFAULT_TIMING, PeekCadence
from gradsharding._coordinator.series.stepping.step import POINTER_SECONDS
from gradsharding._site.federation.access.renewal import MAX_INTERVAL
from gradsharding._site.transport.connection.waiting import (
    JOIN_POLL_SECONDS,
    PollSchedule,
    TrainingSchedule,
)

HOUR = 3600.0

_RECHECK_USD = 4 * PRICES.get + PRICES.put
"""A step and a reconciliation that find nothing, without their listing of the updates."""


@dataclass(frozen=True, slots=True)
class WaitingCost:
    """The price of polling at AWS S3, in US dollars.

    Attributes:
        sites: The number of sites.
        usd: The total while all sites train.
        usd_coordinator: The runner's share.
        usd_training_site: The share of each site.
        usd_waiting_site: What a site costs instead if it has delivered, and waits for the others.
    """

    sites: int
    usd: float
    usd_coordinator: float
    usd_training_site: float
    usd_waiting_site: float


def waiting_cost(
    sites: int, *, has_members: bool, seconds: float = HOUR, multipart_rounds: int = 0
) -> WaitingCost:
    """Price the first ``seconds`` of a round in which no update arrives. Members are invited.

    ``multipart_rounds`` is the number of rounds in which each member's upload is watched.
    """
    document_reads = seconds / MAX_INTERVAL if has_members else 0
    coordinator = _coordinator_usd(sites, seconds, has_members=has_members)
    upload_listings = seconds / WATCH_SECONDS + sites * seconds / CHECK_SECONDS
    coordinator += multipart_rounds * upload_listings * PRICES.put
    training = (_training_reads(seconds) + document_reads) * PRICES.get
    waiting = (_waiting_reads(seconds) + document_reads) * PRICES.get
    return WaitingCost(
        sites,
        usd=round(coordinator + sites * training, 9),
        usd_coordinator=round(coordinator, 9),
        usd_training_site=round(training, 9),
        usd_waiting_site=round(waiting, 9),
    )


def _coordinator_usd(sites: int, seconds: float, *, has_members: bool) -> float:
    timing = DEFAULT_TIMING.in_series()
    cadence = PeekCadence(timing)

    def peek_pause(age: float) -> float:
        return cadence.after((), now=age, took=0, age=age, updates=0, ignored=0, missing=sites)

    peeks = _count_polls(peek_pause, seconds)
    usd = seconds / timing.recheck * _RECHECK_USD
    usd += seconds / POINTER_SECONDS * 2 * PRICES.get  # the pointer and its model
    if not has_members:
        return usd + peeks * PRICES.put
    reads = peeks + seconds / keeper.POLL_SECONDS
    listings = _count_polls(timing.listing_pause, seconds) + seconds / keeper.LISTING_SECONDS
    return usd + reads * PRICES.get + listings * PRICES.put


def _count_polls(pause_at: Callable[[float], float], seconds: float) -> int:
    age = 0.0
    polls = 0
    while (age := age + pause_at(age)) <= seconds:
        polls += 1
    return polls


def _training_reads(seconds: float) -> int:
    now = 0.0
    schedule = TrainingSchedule(lambda: now)
    reads = 0
    while (now := now + JOIN_POLL_SECONDS) <= seconds:
        reads += schedule.take_read(JOIN_POLL_SECONDS)
    return reads


def _waiting_reads(seconds: float) -> int:
    now = 0.0
    schedule = PollSchedule(lambda: now)
    schedule.record_upload()
    reads = 0
    while (now := now + schedule.pause(JOIN_POLL_SECONDS, took=0)) <= seconds:
        reads += 1
    return reads
