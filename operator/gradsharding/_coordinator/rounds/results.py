"""Read the result of an ended round: its manifest or its Failed outcome."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from gradsharding._coordinator.planning.planner import PATCH_FAILURES, SECURE_FAILURES
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX, ROUND_STORE_SUFFIX
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.documents.shapes import DocumentError, load, record
from gradsharding._shared.store import Bucket
from gradsharding.api.pointer import MAX_UNUSABLE
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import RoundFailed, StoreRefused
from gradsharding.errors.reason import Reason

MAX_DOCUMENT_BYTES = 64 << 20
"""The limit of ``Bucket.get``. 10,000 updates and as many attempts take a few megabytes."""


def ended_manifest(output: Bucket, key: str) -> Manifest | None:
    """Return the latest manifest or Failed outcome for an output key, if any. Raises StoreError."""
    ended = [committed_manifest(output, key), *_all_failed(output, key + ROUND_STORE_SUFFIX)]
    return max(filter(None, ended), key=lambda manifest: manifest.ended_at, default=None)


def committed_manifest(output: Bucket, key: str) -> Manifest | None:
    """Return the manifest for an output key, unless missing or damaged. Raises StoreError."""
    try:
        return _read_manifest(output, key)
    except DocumentError:
        return None


def manifest_damage(output: Bucket, key: str) -> RoundFailed | None:
    """Explain why the manifest for an output key exists but cannot be used. Raises StoreError."""
    try:
        _read_manifest(output, key)
    except DocumentError as error:
        return damaged_manifest(f"{output.name}/{key}{MANIFEST_SUFFIX}", error)
    return None


def damaged_manifest(where: str, error: DocumentError) -> RoundFailed:
    """Build the failure for a manifest that cannot be parsed."""
    return RoundFailed(
        Reason.MANIFEST_UNREADABLE,
        f"{where} is not a valid round manifest: {error}. Restore it, or delete it and the "
        "output and run the round again",
    )


def _read_manifest(output: Bucket, key: str) -> Manifest | None:
    body = _read(output, key + MANIFEST_SUFFIX)
    if body is None:
        return None
    manifest = Manifest.from_json(body)
    if manifest.outcome != "Succeeded":
        raise DocumentError("must be Succeeded", "outcome")
    return manifest


def is_planned(output: Bucket, keys: Keys) -> bool:
    """Return whether this round has a plan and has not failed, so it accepts no more updates.

    Raises StoreError.
    """
    has_plan = any(info.key.endswith("/plan.json") for info in output.list(keys.folder))
    return has_plan and not _all_failed(output, keys.folder)


def has_closed(output: Bucket, keys: Keys) -> bool:
    """Return whether this round has a plan or has failed. Raises StoreError."""
    listed = output.list(keys.folder)
    return any(info.key.endswith(("/plan.json", "/outcome.json")) for info in listed)


_BASE_INPUT_FAILURES = frozenset({Reason.BASE_UNUSABLE, Reason.STATE_UNUSABLE})
_INTERRUPTIONS = frozenset(
    {Reason.DELETED, Reason.CUSTOM_METHOD_FAILED, Reason.CUSTOM_METHOD_UNAVAILABLE}
)


def failed_digests(output: Bucket, key: str) -> set[str]:
    """Return the spec digests of the final failures for an output key. Raises StoreError."""
    failed = _all_failed(output, key + ROUND_STORE_SUFFIX)
    return {str(manifest.spec_digest) for manifest in failed if is_final(manifest)}


def is_final(failure: Manifest) -> bool:
    """Return whether a Failed outcome ends its round, rather than interrupting it.

    A run does not count if it was deleted, or if its base or state kept it from starting. That round
    must run again, because the next one would start from the same inputs. So must a round whose
    custom method has failed, because the next one would call the same function.
    """
    return failure.reason not in _INTERRUPTIONS and not _could_not_start(failure)


def _could_not_start(outcome: Manifest) -> bool:
    if outcome.plan_id is not None:
        return False
    # Only ``check_patch`` fails like this before any update is accepted.
    checked = PATCH_FAILURES if outcome.secure is None else SECURE_FAILURES
    is_early = outcome.reason in checked and not outcome.reasons("surplus")
    return is_early or outcome.reason in _BASE_INPUT_FAILURES


def unusable_updates(output: Bucket, spec: RoundSpec) -> list[str]:
    """Return the ETags of updates that failed runs of this spec rejected or excluded.

    The latest run comes first, and the list is cut to what a pointer can hold. Raises StoreError.
    """
    failed = _all_failed(output, spec.output.key + ROUND_STORE_SUFFIX)
    digest = spec.digest()
    etags = (
        update.unusable_etag
        for run in sorted(failed, key=lambda manifest: manifest.ended_at, reverse=True)
        if run.spec_digest == digest
        for update in sorted(run.left_out, key=lambda left_out: left_out.status != "excluded")
    )
    return list(dict.fromkeys(etag for etag in etags if etag is not None))[:MAX_UNUSABLE]


def _all_failed(output: Bucket, prefix: str) -> list[Manifest]:
    """Return the Failed outcomes under a prefix. A damaged one counts as missing."""
    found: list[Manifest] = []
    for info in output.list(prefix):
        if info.key.endswith("/outcome.json"):
            with suppress(DocumentError):
                found.append(Manifest.from_outcome(_read(output, info.key) or b""))
    return [manifest for manifest in found if manifest.outcome == "Failed"]


def read_document(
    output: Bucket, key: str, max_bytes: int = MAX_DOCUMENT_BYTES
) -> Mapping[str, Any] | None:
    """Return a JSON object, or None if it is missing, too large or invalid. Raises StoreError."""
    try:
        body = _read(output, key) or b""
        return load(body, record()) if len(body) <= max_bytes else None
    except DocumentError:
        return None


def _read(output: Bucket, key: str) -> bytes | None:
    try:
        return output.get(key)
    except StoreRefused as error:
        if error.code != "TooLong":
            raise
        raise DocumentError(f"is larger than {MAX_DOCUMENT_BYTES >> 20} MiB") from None
