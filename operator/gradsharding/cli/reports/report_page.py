"""Render a finished round as a self-contained HTML page without scripts."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime

from jinja2 import Environment, PackageLoader, StrictUndefined

from gradsharding._coordinator.planning.estimates.traffic import recorded_bytes
from gradsharding._coordinator.rounds.participation import (
    client_outcomes,
    member_outcomes,
    status_words,
)
from gradsharding._coordinator.rounds.report import RESPONDED
from gradsharding._coordinator.rounds.state.outcome import Attempt, stored_attempts
from gradsharding._shared.documents.manifest import LEFT_OUT, Manifest
from gradsharding._shared.text import format_bytes, format_count
from gradsharding._tools.reports.shares import round_shares
from gradsharding.cli.reports.ancestry import format_percent
from gradsharding.cli.reports.series_table import method_words
from gradsharding.cli.ui.summary import (
    client_rows,
    egress_rows,
    member_rows,
    metric_rows,
    tensor_rows,
)

ROW_HEIGHT = 22
"""The height of a shard's row in the timeline, in pixels."""

LEFT, RIGHT = 70, 900
"""The ends of the time axis, in pixels."""

MAX_SHARDS = 400
"""Maximum number of timeline rows."""

_STYLES: dict[str, str] = dict.fromkeys(
    ("Throttled", "Unreachable", "NodeLost", "Cancelled"), "waited"
)
_STYLES |= dict.fromkeys(RESPONDED, "responded")
_LEFT_OUT_LABELS = {
    "unchosen": "not chosen",
    "surplus": "surplus",
    "excluded": "excluded",
    "rejected": "rejected",
}

TEMPLATES = Environment(
    loader=PackageLoader("gradsharding.cli.reports", "."),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    keep_trailing_newline=True,
)


def page(manifest: Manifest, where: str, prefix: str = "", trial: str | None = None) -> str:
    """Render a manifest or Failed outcome.

    ``where`` is the output's bucket and key, ``prefix`` that of the updates, and ``trial`` the
    folder of the round's trial.
    """
    attempts = stored_attempts(manifest)
    ended = datetime.fromtimestamp(manifest.ended_at, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    return TEMPLATES.get_template("report_page.html.j2").render(
        location=where,
        outcome=manifest.outcome,
        ending=ended + (f", {manifest.reason}: {manifest.message}" if manifest.reason else ""),
        overview=_overview(manifest, attempts, trial),
        warnings=manifest.warnings,
        timeline=_timeline(attempts),
        members=member_table(manifest, prefix),
        participants=_participants(manifest.weights),
        unused={status: manifest.reasons(status).items() for status in LEFT_OUT},
        invocations=[_invocation(attempt) for attempt in attempts],
        cost=_cost(manifest.cost),
        row_height=ROW_HEIGHT,
        left=LEFT,
        right=RIGHT,
    )


def member_table(manifest: Manifest, prefix: str, *, has_clients: bool = False) -> list[list[str]]:
    """Return a header and one row per member. Without any, ``has_clients`` lists the clients."""
    outcomes = member_outcomes(manifest, prefix)
    if has_clients and not outcomes:
        outcomes = client_outcomes(manifest, prefix)
    shares = round_shares(manifest, prefix) if manifest.outcome == "Succeeded" else {}
    notes = {name: "capped" for name, update in shares.items() if update.capped}
    notes |= {
        contribution.member: f"trained for round {contribution.origin}: "
        f"staleness {contribution.staleness}, discount {contribution.discount:.3g}"
        for contribution in manifest.contributions
        if manifest.prefix_of(contribution.key, prefix) != prefix
    }
    rows = []
    for name, outcome in outcomes.items():
        figures = ["-", "-"]
        if name in shares:
            figures = [f"{shares[name].weight:,}", format_percent(shares[name].share)]
        reason = outcome.reason or notes.get(name, "")
        rows.append([name, status_words(outcome.status), *figures, reason])
    title = "member" if manifest.members else "client"
    return [[title, "outcome", "weight", "share", "reason"], *rows] if rows else []


def _overview(
    manifest: Manifest, attempts: Sequence[Attempt], trial: str | None
) -> Iterable[tuple[str, str]]:
    document = manifest.document
    output = manifest.output
    if trial is not None:
        yield "trial", trial
    yield "round", str(manifest.round)
    if manifest.method is not None:
        yield "method", " ".join(method_words(manifest)).strip()
    counts = Counter(update.status for update in manifest.left_out)
    left_out = ", ".join(f"{counts[status]} {label}" for status, label in _LEFT_OUT_LABELS.items())
    yield "updates", f"{len(manifest.participants)} aggregated, {left_out}"
    yield from member_rows(manifest)
    yield from tensor_rows(document)
    yield from metric_rows(manifest)
    if plan := manifest.plan:
        layout = (
            f"revision {plan.revision}: {format_count(plan.shards, 'shard')}, "
            f"{format_count(plan.parts, 'part')} of {format_bytes(plan.part_bytes)}, "
            f"ranges of {format_bytes(plan.range_bytes)}, {plan.prefetch} in flight"
        )
        yield "plan", layout + (", one request per update" if plan.is_streamed else "")
    if "output" in document:
        yield "output", f"{format_bytes(output.bytes or 0)}, ETag {output.etag}"
    yield from client_rows(recorded_bytes(document))
    if attempts:
        retried = sum(attempt.outcome not in RESPONDED for attempt in attempts)
        yield "invocations", f"{len(attempts)}, of which {retried} had to be retried"
        yield "read", format_bytes(sum(attempt.bytes_read for attempt in attempts))
        yield (
            "peak reducer memory",
            format_bytes(max(attempt.peak_rss_bytes for attempt in attempts)),
        )
    yield "written by", f"gradsharding {manifest.release}"


def _timeline(attempts: Sequence[Attempt]) -> dict[str, object] | None:
    """Lay out one row per shard and one bar per invocation that started."""
    started = [attempt for attempt in attempts if attempt.started > 0]
    if not started:
        return None
    origin = min(attempt.started for attempt in started)
    seconds = max(max(attempt.finished for attempt in started) - origin, 0.001)
    scale = (RIGHT - LEFT) / seconds
    shards = sorted({attempt.shard for attempt in started})[:MAX_SHARDS]
    bars = [
        {
            "style": _STYLES.get(attempt.outcome, "failed"),
            "row": shards.index(attempt.shard),
            "x": LEFT + (attempt.started - origin) * scale,
            "width": max((attempt.finished - attempt.started) * scale, 2.0),
            "tooltip": f"shard {attempt.shard}: {attempt.outcome}, {_span(attempt)} s, {format_bytes(attempt.bytes_read)} read",
        }
        for attempt in started
        if attempt.shard in shards
    ]
    return {"shards": shards, "bars": bars, "seconds": seconds}


def _participants(weights: Mapping[str, int]) -> list[tuple[object, ...]]:
    total = sum(weights.values()) or 1
    return [(key, weight, f"{weight / total:.2%}") for key, weight in weights.items()]


def _invocation(attempt: Attempt) -> tuple[object, ...]:
    return (
        f"{attempt.shard} (revision {attempt.revision})",
        f"{attempt.first_part} to {attempt.last_part}",
        f"{attempt.outcome} {attempt.detail}".strip(),
        _span(attempt),
        format_bytes(attempt.bytes_read),
        format_bytes(attempt.bytes_written),
        attempt.retries,
        format_bytes(attempt.peak_rss_bytes),
        f"{attempt.platform} {attempt.request_id} {attempt.memory_cap}".strip(),
    )


def _cost(cost: Mapping[str, object]) -> list[tuple[str, object]]:
    fields = sorted(item for item in cost.items() if item[0] != "usd_egress")
    return [*((name.replace("_", " "), value) for name, value in fields), *egress_rows(cost)]


def _span(attempt: Attempt) -> str:
    return f"{attempt.finished - attempt.started:.2f}" if attempt.started else "not started"
