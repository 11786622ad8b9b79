"""Summarize a finished round for ``run --json`` and the resource status. No I/O."""

from typing import Any

from gradsharding._coordinator.planning.inputs.metrics import coverage_field, member_coverage
from gradsharding._coordinator.rounds.state.outcome import kernels_of, stored_attempts
from gradsharding._coordinator.rounds.state.step import Finished
from gradsharding._coordinator.rounds.state.warnings import warnings_field, warnings_in
from gradsharding._shared.documents.manifest import LEFT_OUT, Manifest
from gradsharding.errors.reason.rejection_code import RejectionCode
from gradsharding_reducer.task import Outcome

RESPONDED = {Outcome.DONE, Outcome.PARTIAL, Outcome.BAD_VALUES}
"""Outcomes of a useful attempt. Any other outcome causes a retry."""


def report(finished: Finished, bucket: str, key: str, seconds: float) -> dict[str, Any]:
    """Build the summary from the manifest or Failed outcome, so that a later run reports the same.

    Sizes are in bytes. ``seconds`` is the duration of this run.
    """
    document = finished.document
    manifest = Manifest(finished.document)
    attempts = stored_attempts(manifest)
    plan = document.get("plan") or {}
    participants = len(manifest.participants)
    metrics = manifest.metric_means
    left_out: dict[str, list[dict[str, str]]] = {status: [] for status in LEFT_OUT}
    notices = []
    for update in manifest.left_out:
        if update.code is RejectionCode.SAT_OUT:
            notices.append({"key": update.key, "reason": update.reason})
        else:
            left_out[update.status].append({"key": update.key, "reason": update.reason})
    found = participants + sum(map(len, left_out.values()))
    last = [attempt for attempt in attempts if attempt.revision == plan.get("revision")]
    done = [attempt for attempt in last if attempt.outcome == Outcome.DONE]
    return {
        "succeeded": finished.succeeded,
        "reason": str(finished.reason),
        "message": finished.message,
        "output": {
            "bucket": bucket,
            "key": key,
            "bytes": manifest.output.bytes,
            "etag": manifest.output.etag,
        },
        "updates": {
            "found": found,
            "accepted": found - len(left_out["rejected"]),
            "participants": participants,
            **{status: rows for status, rows in left_out.items() if rows or status != "unchosen"},
            **({"sat_out": notices} if notices else {}),
            **({"ignored": dict(document["ignored"])} if document.get("ignored") else {}),
        },
        "shards": {
            "total": len(plan.get("shards", ())),
            "succeeded": len({attempt.shard for attempt in done if not attempt.is_slice}),
            "retried": sum(attempt.outcome not in RESPONDED for attempt in attempts),
            **({"slices": document["slices"]} if "slices" in document else {}),
        },
        "bytes_read": sum(attempt.bytes_read for attempt in attempts),
        "seconds": round(seconds, 3),
        "max_reducer_rss_bytes": max((attempt.peak_rss_bytes for attempt in attempts), default=0),
        "kernels": kernels_of(attempts),
        "plan": {
            name: plan.get(name)
            for name in ("revision", "parts", "part_bytes", "range_bytes", "prefetch")
        },
        **({"metrics": metrics} if metrics else {}),
        **coverage_field(member_coverage(manifest)),
        **warnings_field(warnings_in(document)),
    }
