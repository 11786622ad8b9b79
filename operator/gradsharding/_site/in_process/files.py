"""Keep rank 0's copy of the global model and its update."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

from gradsharding._shared.documents.keys import INDEX_SUFFIX
from gradsharding._site.federation.state_folder import state_folder
from gradsharding._site.in_process.messages import tell
from gradsharding._site.model_files.filesystem import remove_path
from gradsharding.errors import ResourceError
from gradsharding.formats.selection import TensorPatterns

if TYPE_CHECKING:
    from pathlib import Path

    from gradsharding.api.pointer import Model, Pointer

_SELECTION = "selection"


class SiteFiles:
    """A locked folder beside the federation's state folder, which may be deleted before this one.

    Attributes:
        folder: The folder. Its name depends on the series and the site's name.
        update: The site's weights, as of its last ``submit``.
        delta: Their difference from the global model, for a series that needs it as a file.
        model_folder: The model's config files, and its shards if it has several.

    Raises:
        StoreRefused: Another site of the same name is using the folder (code ``Busy``).
    """

    def __init__(self, federation_state: Path) -> None:
        self._state = state_folder(federation_state.parent, "", (federation_state.name, "training"))
        self.folder = self._state.path.absolute()
        self.update = self.folder / "update.safetensors"
        self.delta = self.folder / "delta.safetensors"
        self._file = self.folder / "model.safetensors"
        self.model_folder = self.folder / "model"
        self._lock = ExitStack()
        self._lock.enter_context(self._state.opened())

    def prepare_download(self, model: Model) -> Path:
        """Return the destination of a model, without the files of an earlier one in it."""
        remove_path(self.model_folder)
        return self.model_folder if model.key.endswith(INDEX_SUFFIX) else self._file

    def selection(self, pointer: Pointer) -> TensorPatterns:
        """Return the tensors that the series aggregates.

        Only the pointer of a collecting round says so. The record keeps the final model from
        replacing local tensors, even at a site that is restarted after the series has finished.

        Raises:
            ResourceError: A secure series has changed its patterns, but not its roster.
        """
        record = self._state.read(_SELECTION)
        if (rules := pointer.validation) is not None:
            patterns = {"include": list(rules.include), "exclude": list(rules.exclude)}
            roster = None if pointer.roster is None else pointer.roster.fingerprint
            # A tensor that took a crafted value, and then became local, would escape the reset.
            if roster and record.get("roster") == roster and record["patterns"] != patterns:
                raise ResourceError(
                    f"round {pointer.round} changes updates.tensors from {record['patterns']} to "
                    f"{patterns}, which a secure series must not: contact its owner"
                )
            earlier = record.get("patterns", {})
            if any(earlier.values()) and earlier != patterns:
                tell(
                    f"round {pointer.round} changes updates.tensors from {earlier} to {patterns}: "
                    "a local tensor that it selects takes the global model's values, and is uploaded"
                )
            record = {"patterns": patterns, "roster": roster}
            self._state.write(_SELECTION, record)
        return TensorPatterns(**record.get("patterns", {}))

    def close(self, *, has_finished: bool) -> None:
        """Delete the files. Only a selection that a restart would need is kept."""
        record = self._state.read(_SELECTION)
        has_patterns = any(record.get("patterns", {}).values())
        is_pinned = record.get("roster") is not None and not has_finished
        with self._lock:
            for path in list(self.folder.glob("*")):
                if path.stem != _SELECTION:
                    remove_path(path)
        if not has_patterns and not is_pinned:
            self._state.remove()
