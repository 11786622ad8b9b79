"""Write a small record even if the disk has filled up since its space was reserved."""

from contextlib import suppress
from pathlib import Path

from gradsharding._site.model_files.filesystem import remove_file, replacing


class ReservedFile:
    """A file whose next version overwrites a placeholder.

    Deleting a placeholder to make room would hand its space to whatever is filling the disk.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._placeholder = path.with_name(f"{path.name}.partial")

    def reserve(self, size: int) -> None:
        """Set space aside for the next ``write``. A failure is ignored, since that may still work."""
        with suppress(OSError):
            self.path.parent.mkdir(exist_ok=True)
            self._placeholder.write_bytes(b" " * size)

    def write(self, content: bytes, *, sync: bool) -> None:
        """Replace the file atomically."""
        spare = self._placeholder if self._placeholder.exists() else None
        with replacing(self.path, sync=sync, spare=spare) as file:
            file.write(content)

    def release(self) -> None:
        """Give up any reserved space."""
        remove_file(self._placeholder)
