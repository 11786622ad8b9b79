"""Record the trainer's finished update, so that a restarted ``join`` need not train again."""

import hashlib
import json
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path

from gradsharding._site.federation.participation import UNREADABLE_ETAG
from gradsharding._site.joining.workspace import Workspace
from gradsharding._site.model_files.file_errors import retry_if_stale
from gradsharding._site.model_files.filesystem import remove_path
from gradsharding._site.model_files.reserved_file import ReservedFile
from gradsharding._site.transport.sources.checksums import checksum_of
from gradsharding.api.pointer import Pointer
from gradsharding_reducer.presence import exists

_RECORD = ".gradsharding-update"
_RESULT_BYTES = 3 << 10
"""Room for what the trainer's result adds to a record: a name, a checksum and the metrics."""


@dataclass(frozen=True, slots=True)
class FinishedUpdate:
    """The file or folder that a successful run of the trainer wrote, and its metrics."""

    path: Path
    metrics: dict[str, float]


@dataclass(frozen=True, slots=True)
class _Record:
    task: list[object]
    name: str
    sha256: str | None
    """The update's ``checksum_of``, despite the name, which stored records have."""
    metrics: dict[str, float]
    unusable: list[str]
    """The ETags that the pointer already listed when the update was trained."""
    etag: str | None = None
    """The ETag of the upload, if that is known."""
    rejected_with: list[object] | None = None
    """The options with which the site's own check rejected the update, if it did."""


class UpdateRecord:
    """The record in a working directory. It is only a shortcut, so failing to write it is no error."""

    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        self._file = ReservedFile(workspace.folder / _RECORD)

    def reserve(self, current: Pointer) -> None:
        """Set space aside before the training, so that ``save`` works on a disk that is then full."""
        if current.roster is None:
            known = json.dumps([self._task(current), list(current.unusable)])
            self._file.reserve(len(known) + _RESULT_BYTES)

    def save(self, current: Pointer, update: FinishedUpdate) -> None:
        """Record an update for the pointer's round, unless that is a secure round."""
        if current.roster is not None:
            return
        with suppress(OSError):
            record = _Record(
                task=self._task(current),
                name=update.path.name,
                sha256=retry_if_stale(lambda: _digest(update.path), update.path),
                metrics=update.metrics,
                unusable=list(current.unusable),
            )
            self._write(record)

    def save_etag(self, etag: str) -> None:
        """Add the ETag under which the update was stored."""
        record = self._read()
        if record is not None and etag != UNREADABLE_ETAG:
            with suppress(OSError):
                self._write(replace(record, etag=etag, rejected_with=None))

    def save_rejection(self, options: list[object]) -> None:
        """Record that the update cannot be uploaded with these options. Others may correct that."""
        record = self._read()
        self.forget()
        if record is not None:
            with suppress(OSError):
                self._write(replace(record, rejected_with=options))

    def forget(self) -> None:
        """Delete the record, but not the update."""
        remove_path(self._file.path)
        self._file.release()

    def reusable(self, current: Pointer, options: list[object]) -> FinishedUpdate | None:
        """Return the recorded update if it is unchanged, and the pointer's round can use it."""
        record = self._read()
        if record is None or current.roster is not None or record.task != self._task(current):
            return None
        if record.rejected_with == options or _may_be_unusable(record, current):
            return None
        path = self._workspace.folder / record.name
        if not exists(path) or record.sha256 != _digest(path):
            return None
        return FinishedUpdate(path, record.metrics)

    def _task(self, current: Pointer) -> list[object]:
        """Identify what the trainer was asked for. A retry changes only the round's deadline."""
        model = None if current.model is None else asdict(current.model)
        task: list[object] = [
            self._workspace.series,
            current.round,
            current.prefix,
            current.content,
            model,
        ]
        # Absent fields are left out, so that the records of earlier releases still match.
        if current.trainer_settings:
            task.append(current.trainer_settings)
        if current.instance is not None:
            task.append(current.instance)
        return task

    def _read(self) -> _Record | None:
        path = self._file.path
        try:
            document = json.loads(retry_if_stale(path.read_bytes, path))
            return _Record(**{field.name: document[field.name] for field in fields(_Record)})
        except OSError, ValueError, TypeError, KeyError:
            return None

    def _write(self, record: _Record) -> None:
        # Not synced: a damaged record does not parse, and a damaged update has another hash.
        self._file.write(json.dumps(asdict(record)).encode(), sync=False)


def forget_update(folder: Path) -> None:
    """Make the next ``join`` in a working directory train again."""
    remove_path(folder / _RECORD)


def _may_be_unusable(record: _Record, current: Pointer) -> bool:
    if record.etag is not None:
        return record.etag in current.unusable
    # The upload may have arrived just before the restart, so any new entry could be this update.
    return not set(current.unusable) <= set(record.unusable)


def _digest(path: Path) -> str | None:
    """Hash a file, or the names and contents of a folder's files."""
    if not path.is_dir():
        return checksum_of(path)
    files = sorted(file for file in path.rglob("*") if file.is_file())
    listing = [(file.relative_to(path).as_posix(), checksum_of(file)) for file in files]
    return hashlib.sha256(json.dumps(listing).encode()).hexdigest()
