"""Remove what a round leaves behind: abandoned multipart uploads and the round store."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.results import committed_manifest, is_final
from gradsharding._coordinator.rounds.rules.context import Context
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.rounds.state.outcome import Verdict
from gradsharding._coordinator.rounds.state.output import auxiliary_keys, read_output
from gradsharding._coordinator.rounds.state.round_store import Listing
from gradsharding._shared.parallel import read_both, read_each
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.bucket import may_be_aliased
from gradsharding_reducer.task import ContractError


def clean_up(bucket: Bucket, keys: Keys) -> None:
    """Sweep the uploads of a committed round, then delete its round store.

    The two listings may overlap: whatever another process writes after either, it also removes.
    """
    open_uploads, found = read_both(
        lambda: _open_uploads(bucket, keys), lambda: [info.key for info in bucket.list(keys.folder)]
    )
    _abort_unless_foreign(bucket, keys, open_uploads)
    _delete_outcomes_last(bucket, found)


def resume_cleanup(bucket: Bucket, output_key: str) -> None:
    """Clean up the round that committed an output, in case its process died before doing so.

    Costs one read and one listing if nothing is left, since cleanup deletes the round store last.
    """
    manifest = committed_manifest(bucket, output_key)
    if manifest is None or not manifest.round:
        return
    states = [vector.key for vector in manifest.state.values()]
    patch = [manifest.patch.key] if manifest.patch else []
    remove_late(bucket, Keys(output_key, manifest.round, (*states, *patch)), keep_outcomes=False)


def sweep_uploads(bucket: Bucket, keys: Keys) -> None:
    """Abort this round's uploads, and uploads to its output keys that no round's plan names.

    Uploads are listed before plans, so an upload newer than the plan listing is never mistaken for
    an orphan. Two rounds that write the same state for different models treat each other's uploads
    as orphans, but only one of them could complete it anyway.
    """
    # MinIO lists the drive of the server that responds, which may have missed an upload.
    for plan in list(_plans(bucket, keys)):
        for key, upload in plan.uploads.items():
            bucket.abort_upload(key, upload)
    _abort_unless_foreign(bucket, keys, _open_uploads(bucket, keys))


def _open_uploads(bucket: Bucket, keys: Keys) -> dict[str, Sequence[str]]:
    outputs = (*keys.outputs, *sorted(_files(bucket, keys)))
    return dict(zip(outputs, read_each(bucket.list_uploads, outputs), strict=True))


def _abort_unless_foreign(
    bucket: Bucket, keys: Keys, open_uploads: Mapping[str, Sequence[str]]
) -> None:
    if not any(open_uploads.values()):
        return
    others: list[Mapping[str, str]] = []
    for info in bucket.list(keys.all_rounds):
        if info.key.endswith("/plan.json") and not info.key.startswith(keys.folder):
            body = bucket.get(info.key)
            try:
                others.append(Plan.from_json(body).uploads if body else {})
            except ContractError:
                return  # an unreadable plan may own any of the uploads
    for key, listed in open_uploads.items():
        foreign = [uploads[key] for uploads in others if key in uploads]
        if any(may_be_aliased(bucket, key, upload, listed) for upload in foreign):
            # Orphans cannot be told from the other round's upload. That round will sweep them.
            unused = [plan.uploads[key] for plan in _plans(bucket, keys) if key in plan.uploads]
        else:
            unused = [upload for upload in listed if upload not in foreign]
        for upload in unused:
            bucket.abort_upload(key, upload)


def _files(bucket: Bucket, keys: Keys) -> set[str]:
    """Return the file keys in this round's plans. Not every store lists uploads by prefix."""
    if not keys.is_split:
        return set()
    return {file.key for plan in _plans(bucket, keys) for file in plan.split}


def _plans(bucket: Bucket, keys: Keys) -> Iterator[Plan]:
    """Yield this round's readable plans."""
    for info in bucket.list(keys.folder):
        if info.key.endswith("/plan.json") and (body := bucket.get(info.key)):
            with suppress(ContractError):
                yield Plan.from_json(body)


def remove_states(bucket: Bucket, keys: Keys) -> None:
    """Delete the state vectors and model files that this round completed, and no other round's.

    No round may start from a state whose model was never written.
    """
    for key in auxiliary_keys(bucket, keys):
        _remove_if_owned(bucket, keys, key)


def _remove_if_owned(bucket: Bucket, keys: Keys, key: str) -> None:
    """Delete an object if this round wrote it."""
    out = read_output(bucket, key)
    if out is not None and out.plan is not None and out.plan[0] == keys.uid:
        bucket.delete([key])


def remove_states_without_model(bucket: Bucket, keys: Keys) -> None:
    """Call ``remove_states`` unless the output key holds a model that this round wrote."""
    if not keys.states and not keys.is_split:
        return
    out = read_output(bucket, keys.output)
    if out is None or out.plan is None or out.plan[0] != keys.uid:
        remove_states(bucket, keys)


def remove_abandoned_slices(bucket: Bucket, keys: Keys, listing: Listing) -> None:
    """Delete the slices of every revision but the last.

    They aggregate an update that has since been excluded, and their difference from the model
    would reveal it. The parts of an abandoned revision vanish with its upload instead.
    """
    folders = tuple(map(keys.slices, listing.planned[:-1]))
    if found := [key for key in listing.objects if key.startswith(folders)]:
        bucket.delete(found)


def remove_late(bucket: Bucket, keys: Keys, keep_outcomes: bool) -> int:
    """Delete objects written after a round ended, and return their number.

    Costs one listing if there are none. Call it only for a round that is known to have ended:
    everything in its round store is treated as a late write by an abandoned invocation.
    """
    found = [info.key for info in bucket.list(keys.folder)]
    kept = {key for key in found if keep_outcomes and key.endswith("/outcome.json")}
    late = len(found) - len(kept)
    if late:
        sweep_uploads(bucket, keys)
        clear_round_store(bucket, keys, kept)
    return late


def clear_round_store(bucket: Bucket, keys: Keys, keep: Iterable[str] = ()) -> None:
    """Delete the round store except ``keep``."""
    kept = set(keep)
    found = [info.key for info in bucket.list(keys.folder) if info.key not in kept]
    _delete_outcomes_last(bucket, found)


def _delete_outcomes_last(bucket: Bucket, found: Sequence[str]) -> None:
    """Delete outcomes last, because a half-deleted round without them would look active."""
    for last in (False, True):
        batch = [key for key in found if key.endswith("/outcome.json") is last]
        if batch:
            bucket.delete(batch)


def discard_earlier_run(context: Context, *, keeps_result: bool, keeps_failure: bool) -> None:
    """Discard a failure and a result whose output was deleted, unless asked to keep them.

    Leave unreadable outcomes, and the failure of a secure round, whose sites never take part twice.
    """
    output = context.output
    keys = context.keys
    round_store = context.round_store
    # The manifest affects the listing only through the deletions below, which list again.
    manifest, listing = read_both(round_store.manifest, round_store.observe)
    has_result = manifest is not None and manifest.round == context.uid
    if has_result and not keeps_result and output.stat(keys.output) is None:
        # Another process may have finished the round meanwhile.
        remove_states_without_model(output, keys)
        clear_round_store(output, keys)
        if output.stat(keys.output) is None:
            output.delete([keys.manifest])
        listing = round_store.observe()
    try:
        decided = round_store.decided(listing)
    except ContractError:
        return
    has_failed = decided is not None and decided.verdict is Verdict.FAILED
    if has_failed and keeps_failure:
        return
    if decided and has_failed and context.spec.secure:
        failure = round_store.outcome_manifest(decided.revision)
        if failure is not None and is_final(failure):
            return
    # Objects without any plan are late writes by a function or another process.
    if has_failed or (listing.revisions and not listing.planned):
        sweep_uploads(output, keys)
        remove_states_without_model(output, keys)
        clear_round_store(output, keys)
    else:
        round_store.keep_listing()
