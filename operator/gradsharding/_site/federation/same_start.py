"""Check that a round still starts from the model that a site trained for it.

A round can open again on another model, after the coordinator has repeated a skipped round before it
or has replaced the initial model. Its number alone therefore does not identify a site's task.
"""

from gradsharding._site.federation.lineage import Lineage, ModelVersion
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.objects.manifest import ManifestCache
from gradsharding.api.pointer import Model, Pointer


def can_count(entered: Pointer, latest: Pointer | None) -> bool:
    """Check whether an update that was trained for ``entered`` can count if it arrives now."""
    if latest is None or not latest.accepts(entered.round):
        return False
    return not has_other_model(entered, latest)


def has_other_model(entered: Pointer, latest: Pointer) -> bool:
    """Check whether the round of ``entered`` is now collecting updates of another model."""
    return latest.collects(entered.round) and not _is_same(entered.model, latest.model)


def follows_repeated_round(
    entered: Pointer, latest: Pointer, store: Access, manifests: ManifestCache
) -> bool:
    """Check whether an earlier round has succeeded since a late update's training began.

    The round of ``entered`` has closed by then, so no pointer shows its new model. But only an
    earlier round leaves a manifest without that round's prefix. Raises StoreError.
    """
    if entered.model is None or latest.model is None:
        return False
    start = ModelVersion(entered.model.key, entered.model.etag)
    steps = Lineage(store, latest.model, manifests).back_to(start)
    for version, manifest in filter(None, steps):
        if version.key == start.key:  # only its ETag has changed
            break
        if manifest.prefixes and entered.prefix not in manifest.prefixes:
            return True
    return False


def _is_same(earlier: Model | None, later: Model | None) -> bool:
    if earlier is None or later is None:
        return earlier is later
    if earlier.sha256 is None:
        return (earlier.key, earlier.etag) == (later.key, later.etag)
    if later.sha256 is None:
        # Restoring or moving a bucket changes an output's ETag, and the runner then omits its hash.
        return (earlier.key, earlier.bytes) == (later.key, later.bytes)
    return earlier.sha256 == later.sha256
