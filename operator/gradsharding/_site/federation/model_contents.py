"""Read what a roster pins of a series' model, without downloading its weights."""

import hashlib
from dataclasses import dataclass

from gradsharding._shared.documents import config_limits
from gradsharding._shared.secure.model_digest import model_digest
from gradsharding._site.federation.model_check import read_model_header
from gradsharding._site.transport.connection import operations
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.download import DownloadRequest
from gradsharding._site.transport.objects.manifest import read_manifest
from gradsharding._site.transport.objects.options import DownloadOptions
from gradsharding.api.pointer import Pointer
from gradsharding.errors import ObjectGone
from gradsharding.formats import TensorEntry


@dataclass(frozen=True, slots=True)
class ConfigFile:
    """A config or tokenizer file. ``name`` is its path in the model's folder."""

    name: str
    bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class ModelContents:
    """The config files and tensors of a model."""

    config: tuple[ConfigFile, ...]
    tensors: tuple[TensorEntry, ...]

    @property
    def digest(self) -> str:
        """The value of ``modelDigest`` that pins this model."""
        hashes = {file.name: file.sha256 for file in self.config}
        return model_digest(hashes, (tensor[:3] for tensor in self.tensors))


def read_contents(access: Access, pointer: Pointer) -> ModelContents:
    """Read the header of a pointer's model, and the files that ``download`` fetches with it.

    Raises StoreError.
    """
    model = pointer.model
    header = None if model is None else read_model_header(access, model)
    if model is None or header is None:
        raise ObjectGone(
            f"The header of the model of round {pointer.round} cannot be read: try again, and tell "
            "the coordinator if this persists.",
            404,
        )
    store = access.other(model.bucket)
    manifest = read_manifest(store, model.key)
    if manifest is not None and manifest.output_etag != model.etag:
        manifest = None
    request = DownloadRequest(store, model.key, manifest, DownloadOptions(config=pointer.config))
    files = []
    for name in sorted(set(request.config)):
        key = request.prefix + name
        if operations.head_if_permitted(store, key) is not None:
            body = operations.read(store, key, config_limits.MAX_BYTES)
            files.append(ConfigFile(name, len(body), hashlib.sha256(body).hexdigest()))
    return ModelContents(tuple(files), tuple(header.tensors))
