"""Trace the rounds between two models of a series through their manifests."""

from collections.abc import Iterator
from typing import NamedTuple

from gradsharding._shared.documents.manifest import Manifest
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.objects.manifest import ManifestCache, model_digest
from gradsharding.api.pointer import Model

MAX_ROUNDS = 30
"""The most rounds that are traced. Beyond this, the whole model is the smaller download."""


class ModelVersion(NamedTuple):
    """The key and ETag of a model."""

    key: str
    etag: str


class Lineage:
    """A pointer's model and its ancestors. Each manifest is read at most once.

    Every method may raise StoreError.
    """

    def __init__(self, store: Access, model: Model, cache: ManifestCache) -> None:
        self.store = store.other(model.bucket)
        self.model = model
        self.latest = ModelVersion(model.key, model.etag)
        self._cache = cache
        self._manifests: dict[ModelVersion, Manifest | None] = {}

    def manifest(self, version: ModelVersion) -> Manifest | None:
        """Return a model's manifest, or None if it is unreadable or describes another object."""
        if version not in self._manifests:
            found = self._cache.read(self.store, version.key)
            is_valid = found is not None and self._describes(found, version)
            self._manifests[version] = found if is_valid else None
        return self._manifests[version]

    def back_to(self, start: ModelVersion) -> Iterator[tuple[ModelVersion, Manifest] | None]:
        """Yield the output and manifest of each round since ``start``, the latest first.

        The last item is None if the rounds cannot be traced back to ``start``.
        """
        version = self.latest
        for _ in range(MAX_ROUNDS + 1):
            if version == start:
                return
            manifest = self.manifest(version)
            if manifest is None or (base := manifest.base) is None or not base.etag:
                break
            yield version, manifest
            version = ModelVersion(base.key, base.etag)
        yield None

    def _describes(self, manifest: Manifest, version: ModelVersion) -> bool:
        if manifest.output_etag != version.etag:
            return False
        return version != self.latest or self.model.sha256 in (None, model_digest(manifest))
