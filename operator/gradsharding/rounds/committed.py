"""Find a committed result, and check whether it is still valid when the same round runs again.

It is valid if all outputs exist and no input is new or changed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from gradsharding.errors import ObjectGone, UpdateError
from gradsharding.rounds.candidates import Candidate, find_candidates, with_index
from gradsharding.rounds.context import Context
from gradsharding.rounds.manifest import base_input_etags
from gradsharding.rounds.output import Output, identify_output, read_output
from gradsharding.rounds.overlap import read_both
from gradsharding.store import Bucket


def plan_of(document: Mapping[str, Any]) -> tuple[Any, Any, Any] | None:
    """Return the plan that a manifest commits, in the form used in output headers."""
    plan = document.get("plan")
    return (
        (document.get("round"), plan.get("revision"), plan.get("sha256"))
        if isinstance(plan, dict)
        else None
    )


def own_manifest(context: Context) -> Mapping[str, Any] | None:
    """Return this round's manifest if the output that it commits exists."""
    document = context.round_store.document(context.keys.manifest)
    if document is None or document.get("round") != context.uid:
        return None
    out = read_output(context.output, context.keys.output)
    return document if out is not None and out.plan == plan_of(document) else None


def output_and_own_manifest(context: Context) -> tuple[Output | None, Mapping[str, Any] | None]:
    """Return the output, and this round's manifest if it commits that output.

    A manifest counts only with its output, so a free output key takes a single request. The header
    is pinned to the ETag, so it does not matter whether it is read before or after the manifest.
    """
    info = context.output.stat(context.keys.output)
    if info is None:
        return None, None
    out, document = read_both(
        lambda: identify_output(context.output, info),
        lambda: context.round_store.document(context.keys.manifest),
    )
    if out is None or document is None or document.get("round") != context.uid:
        return out, None
    return out, document if out.plan == plan_of(document) else None


def stale_result_message(context: Context, document: Mapping[str, Any], writer: str) -> str | None:
    """Explain why a committed result is no longer valid, or return None if it is.

    The caller has checked the model itself. ``writer`` names the round in the message.
    """
    lost = list(_lost(context.output, document))
    if lost:
        what, outputs = "its optimizer state is incomplete", "the model and state"
        if "patch" in document:
            what, outputs = "its state or patch is incomplete", "the model, state and patch"
        elif context.keys.is_split:
            what, outputs = "the checkpoint is incomplete", "the index and its files"
        return (
            f"{_model(context)} already exists, written by {writer}, but {what} (missing or "
            f"overwritten: {_abbreviate(lost)}): restore it, or delete {outputs} and run the "
            "round again"
        )
    changed = _changed_since(context, document)
    if not changed:
        return None
    return output_exists_message(context, writer, f"; new or changed since: {_abbreviate(changed)}")


def output_exists_message(context: Context, writer: str, more: str = "") -> str:
    """Describe an occupied output key. A round never overwrites."""
    remedy = "delete it, or choose a different spec.output.key"
    return f"{_model(context)} already exists, written by {writer}{more}: {remedy}"


def _model(context: Context) -> str:
    return f"{context.spec.output.bucket}/{context.keys.output}"


def _abbreviate(keys: Sequence[str]) -> str:
    more = f" and {len(keys) - 3} more" if len(keys) > 3 else ""
    return f"{', '.join(keys[:3])}{more}"


def _lost(output: Bucket, document: Mapping[str, Any]) -> Iterator[str]:
    """Yield the keys of committed vectors, patches and files that are missing or were replaced.

    Like the model, they are identified by header, since a restored copy may have another ETag.
    """
    patch = [document["patch"]] if "patch" in document else []
    for row in (*document.get("state", ()), *patch, *document.get("files", ())):
        out = read_output(output, row["key"])
        if out is None or out.plan != plan_of(document):
            yield row["key"]


def _is_seen(updates: Bucket, candidate: Candidate, etag: str | None) -> bool:
    """Return whether a candidate has this ETag, ignoring files that its index does not name."""
    if candidate.etag != etag and etag is not None:
        with suppress(ObjectGone, UpdateError):
            candidate = with_index(updates, candidate)
    return candidate.etag == etag


def _changed_since(context: Context, document: Mapping[str, Any]) -> list[str]:
    """Return the keys of candidates, base and state that are new or changed since the commit."""
    rows = [
        row
        for name in ("participants", "unchosen", "rejected", "surplus", "excluded")
        for row in document.get(name, ())
    ]
    seen = {row["key"]: row["etag"] for row in rows}
    prefix = context.spec.updates.prefix
    now, _ = find_candidates(context.updates.list(prefix), prefix)
    changed = [
        candidate.key
        for candidate in now
        if not _is_seen(context.updates, candidate, seen.get(candidate.key))
    ]
    return changed + [
        key
        for key, etag in base_input_etags(document)
        if (info := context.output.stat(key)) is None or info.etag != etag
    ]
