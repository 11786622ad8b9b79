"""Estimate and measure the time and cost of a round on AWS Lambda. No I/O.

Costs cover the whole round: client uploads, reducers, the operator and downloads of the result.
Egress applies only to clients outside AWS, so it is priced separately and is in no total. Storage,
logs, the operator's machine, taxes and free tiers are excluded. Each assumption cites its source,
and ``docs/benchmarks/cost.md`` compares them with the measurements in arXiv 2604.22072.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from operator import itemgetter
from typing import Any, Literal

from gradsharding._coordinator.planning.estimates.compare import Estimate
from gradsharding._coordinator.planning.estimates.cost import (
    BEFORE,
    FILE,
    MEASURING,
    ROUND,
    SAMPLE,
    SHARD,
    VECTOR,
    Effort,
    Requests,
    Work,
    aws_rates,
    effort,
    of_multipart_update,
    of_readers,
    of_updates,
    repeated_checks,
    total,
)
from gradsharding._coordinator.planning.estimates.slicing import choose_slicing
from gradsharding._coordinator.planning.estimates.traffic import recorded_bytes
from gradsharding._coordinator.planning.inputs.sampling import samples_updates
from gradsharding.api.platforms import LAMBDA
from gradsharding_reducer.methods import METHODS

Arch = Literal["x86_64", "arm64"]


@dataclass(frozen=True, slots=True)
class Prices:
    """Prices in US dollars in us-east-1, without free tiers.

    The x86 and S3 prices reproduce the paper's bill for that date to within 0.3%. A GB is 1024 MB,
    and request prices are per request. ``put`` covers PUT, POST and LIST; DELETE is free.
    ``egress`` is the price of 10^9 bytes sent from S3 to the internet, and ``storage`` that of
    keeping a GiB in S3 Standard for a month.
    """

    date: str
    source: str
    gb_second_x86: float
    gb_second_arm: float
    invocation: float
    get: float
    put: float
    egress: float = 0.09
    storage: float = 0.023

    def gb_second(self, arch: Arch) -> float:
        """Return the price of one GB-second."""
        return self.gb_second_arm if arch == "arm64" else self.gb_second_x86


PRICES = Prices(
    date="2026-04",
    source="https://aws.amazon.com/lambda/pricing/ and https://aws.amazon.com/s3/pricing/, us-east-1, first tier",
    gb_second_x86=0.0000166667,
    gb_second_arm=0.0000133334,
    invocation=0.20 / 1e6,
    get=0.0004 / 1e3,
    put=0.005 / 1e3,
)

RATES = aws_rates(LAMBDA.capabilities)

MEMORIES = (128, 192, 256, 384, 512, 1024, 2048, 4096, 10_240)
"""Memory sizes in MiB to compare, from Lambda's minimum to its maximum, densest at the low end."""

_PART_COUNT = re.compile(r"-([0-9]{1,5})$")
_CAP = re.compile(r"Lambda, ([0-9]{1,6}) MB")
"""The format of an attempt's ``memory_cap`` on Lambda."""

_NOT_RUN = {"Throttled", "Unreachable", "RoundFailed"}


def estimate(
    work: Work, memory_mib: int, shards: int, concurrency: int, arch: Arch = "x86_64"
) -> Estimate:
    """Estimate time and cost with at most ``shards`` functions, ``concurrency`` at a time.

    Raises RoundFailed, as planning does, if the work exceeds the memory, timeout or task size.
    """
    found = effort(work, memory_mib, shards, concurrency, RATES)
    if work.may_slice and (slicing := choose_slicing(work, found, concurrency, RATES)):
        found = slicing.effort
    return Estimate(
        **{field.name: getattr(found, field.name) for field in fields(Effort)},
        usd_functions=function_usd(found.billed_seconds * memory_mib / 1024, found.calls, arch),
        usd_store=found.gets * PRICES.get + found.puts * PRICES.put,
    )


def function_usd(gb_seconds: float, calls: int, arch: Arch = "x86_64") -> float:
    """Return Lambda's charge in US dollars for compute time and invocations."""
    return gb_seconds * PRICES.gb_second(arch) + calls * PRICES.invocation


def egress_usd(clients: int, download_bytes: int) -> float:
    """Return the charge in US dollars if each of ``clients`` downloads from outside AWS."""
    return clients * download_bytes / 1e9 * PRICES.egress


def storage_usd(stored_bytes: int) -> float:
    """Return the monthly charge in US dollars, at the first tier's price."""
    return stored_bytes / 2**30 * PRICES.storage


def measured_cost(document: Mapping[str, Any]) -> dict[str, Any] | None:
    """Compute a round's cost from its manifest or Failed outcome; None if it did not use Lambda.

    Durations are ``billed_ms`` from Lambda's REPORT line. Attempts without one use their elapsed
    time and are counted in ``estimated_calls``. Functions count their own reads. Other S3 requests
    are derived from what was written, with the planner's constants for clients, readers and the
    operator. The total is priced for both x86_64 and arm64, and excludes ``usd_egress``.
    A round that is ending adds ``wakes`` to its document: the billed milliseconds of each.
    It adds ``shares_view`` if it writes the shared view.
    """
    # An attempt known only from its shard record has no platform, but a round uses only one.
    ran = [
        _with_assumed_requests(attempt, document["attempts"])
        for attempt in document["attempts"]
        if attempt["platform"] in (LAMBDA.label, "") and attempt["outcome"] not in _NOT_RUN
    ]
    # A function has one memory size. Killed calls omit it; if all were killed, use the spec's.
    caps = [int(found[1]) for attempt in ran if (found := _CAP.fullmatch(attempt["memory_cap"]))]
    if not caps and any(attempt["platform"] for attempt in ran) and "memory_mib" in document:
        caps = [document["memory_mib"]]
    if not caps:
        return None
    memory_mib = max(caps)
    seconds = sum(
        attempt.get("billed_ms", 0) / 1e3 or max(0.0, attempt["finished"] - attempt["started"])
        for attempt in ran
    )
    wakes = document.get("wakes", ())
    seconds += sum(wakes) / 1e3
    calls = len(ran) + len(wakes)
    gb_seconds = seconds * memory_mib / 1024
    plan = document.get("plan") or {}
    state = document.get("state", ())
    files = document.get("files", ())
    sent = [*document["participants"], *document.get("unchosen", ())]
    done = recorded_bytes(document)
    # A failed round does not record all sizes, so assume the planned size of the output.
    size = done.upload if done else plan["parts"] * plan["part_bytes"]
    companions = len(state) + ("patch" in document)
    updates = total(*((1, _update_requests(participant, size)) for participant in sent))
    before = ("base" in document) + len(document.get("state_before", ()))
    shards = {(attempt["revision"], attempt["shard"]) for attempt in document["attempts"]}
    *earlier, _ = sorted({revision for revision, _ in shards})  # these usually only measure
    method = METHODS[document["method"]["name"]]
    is_sampled = samples_updates(
        method, is_clipped="clipping" in document, is_secure="secure" in document
    )
    operator = total(
        (1, ROUND),
        (int(document.get("shares_view", False)), Requests(0, 1)),
        (len(earlier), MEASURING),
        (sum(revision in earlier for revision, _ in shards), SHARD),
        (before, BEFORE),
        (len(sent) + ("base" in document) if is_sampled else 0, SAMPLE),
        (companions, VECTOR),
        (len(files), FILE),
        (1, repeated_checks(companions)),
    )
    wrote = [attempt for attempt in ran if attempt["bytes_written"]]
    outputs = 1 + companions
    begin = {file["parts"][0] for file in files} or {1}
    headers = outputs * sum(attempt["first_part"] in begin for attempt in wrote)
    parts = outputs * sum(attempt["last_part"] - attempt["first_part"] + 1 for attempt in wrote)
    readers = 0
    if done:
        patch_bytes = done.download if "patch" in document else 0
        readers = of_readers(len(sent), done.model, len(files), patch_bytes)
    gets = (
        operator.gets + updates.gets + sum(attempt["gets"] for attempt in ran) + headers + readers
    )
    puts = operator.puts + updates.puts + parts + len(ran)
    store = gets * PRICES.get + puts * PRICES.put
    usd = {arch: function_usd(gb_seconds, calls, arch) + store for arch in ("x86_64", "arm64")}
    return {
        "memory_mb": memory_mib,
        "billed_seconds": round(seconds, 3),
        "gb_seconds": round(gb_seconds, 6),
        "calls": calls,
        **({"wakes": len(wakes)} if wakes else {}),
        "estimated_calls": sum(not attempt.get("billed_ms", 0) for attempt in ran),
        "gets": gets,
        "puts": puts,
        "usd_x86_64": round(usd["x86_64"], 9),
        "usd_arm64": round(usd["arm64"], 9),
        "usd_egress": round(egress_usd(len(sent), done.download if done else 0), 9),
        "prices": PRICES.date,
    }


def _update_requests(participant: Mapping[str, Any], size: int) -> Requests:
    """Count an update's requests. Its parts depend on the site, and its ETag ends in their number."""
    if "files" in participant:
        return of_updates(size, 1, [len(participant["files"])])
    if parts := _PART_COUNT.search(participant.get("etag", "")):
        return of_multipart_update(int(parts[1]))
    return of_updates(size, 1)


def _with_assumed_requests(
    attempt: Mapping[str, Any], attempts: Sequence[Mapping[str, Any]]
) -> Mapping[str, Any]:
    """Give a superseded attempt the winner's requests. It reports none, and Lambda lets it go on."""
    if attempt["outcome"] != "Superseded":
        return attempt
    task_of = itemgetter("revision", "shard", "first_part")
    same_task = [other for other in attempts if task_of(other) == task_of(attempt)]
    winner = max(same_task, key=itemgetter("gets"))
    return {**attempt, "gets": winner["gets"], "bytes_written": winner["bytes_written"]}
