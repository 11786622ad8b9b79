"""Find the tensors of a round's model at the site. Importing this loads numpy.

A plain series keeps no copy of the model. The download belongs to the trainer, which may overwrite
or delete it, so it stands for the round's model only while it is unchanged.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from gradsharding._site.model_files.locating import locate, read_header
from gradsharding._site.model_files.reading import stored_tensors
from gradsharding._site.transport.sources.digests import Fingerprint
from gradsharding.api.pointer import Validation
from gradsharding.errors import UpdateError
from gradsharding.formats import safetensors
from gradsharding.formats.selection import TensorPatterns

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from gradsharding._site.model_files.reading import StoredTensor
    from gradsharding._site.transport.download import Downloaded
    from gradsharding.api.pointer import Pointer
    from gradsharding.formats import UpdateHeader


def selection_of(pointer: Pointer) -> TensorPatterns:
    """Return the patterns of the tensors that the pointer's round aggregates."""
    rules = pointer.validation or Validation()
    return TensorPatterns(rules.include, rules.exclude)


def aggregated_tensors(model: Path, pointer: Pointer) -> dict[str, StoredTensor]:
    """List the tensors of a model that the pointer's round aggregates. Raises UpdateError."""
    selection = selection_of(pointer)
    tensors = stored_tensors(locate(model, safetensors).headers)
    return {name: tensor for name, tensor in tensors.items() if selection.takes(name)}


class DownloadedBase:
    """A model that has just been downloaded for the pointer's round."""

    def __init__(self, pointer: Pointer, done: Downloaded) -> None:
        path = done.path / done.files[-1] if done.path.is_dir() else done.path
        self._path = path.absolute()
        self._model = pointer.model
        self._tensors: dict[str, StoredTensor] = {}
        self._fingerprint: bytes | None = None
        self.header: UpdateHeader | None = None
        """The stored model's header, if it was downloaded as one file."""
        selection = selection_of(pointer)
        with suppress(OSError, UpdateError):
            self._tensors = aggregated_tensors(self._path, pointer)
            if done.path.is_file():
                self.header = read_header(done.path, safetensors)
            # A site may write its local tensors into the files, as ``join --keep-local`` does.
            if selection.include or selection.exclude:
                self._fingerprint = _fingerprint(self._tensors)

    def tensors(self, pointer: Pointer) -> dict[str, StoredTensor]:
        """Return the aggregated tensors of the pointer's model, or none if they may have changed."""
        if pointer.model != self._model:
            return {}
        with suppress(OSError, UpdateError):
            found = aggregated_tensors(self._path, pointer)
            if found == self._tensors:  # this compares each file's size and time
                return found
            if self._fingerprint is not None and self._fingerprint == _fingerprint(found):
                return found
        return {}


def _fingerprint(tensors: Mapping[str, StoredTensor]) -> bytes:
    fingerprint = Fingerprint()
    for name in sorted(tensors):
        for chunk in tensors[name].stored():
            fingerprint.update(chunk)
    return fingerprint.finish()
