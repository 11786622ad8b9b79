"""Find the update and metrics that the trainer or evaluation command wrote."""

import json
import re
import zipfile
from pathlib import Path
from typing import Any

from gradsharding._site.model_files.file_errors import retry_if_stale
from gradsharding._site.model_files.filesystem import remove_path, replace_file
from gradsharding.formats.metadata.metrics import validated
from gradsharding.formats.metadata.num_examples import is_like_num_examples, split_num_examples

SUFFIXES = (".pt", ".pth", ".bin", ".ckpt", ".npz", ".npy")

_COUNT_NAME = re.compile(r"(num|n)[-_.]?(example|sample)s?", re.IGNORECASE)
"""Names that were probably meant as a weight."""

_MAX_BYTES = 64 << 10


class TrainerOutput:
    """The places where one run of a trainer may write its update.

    That is ``path``, or ``path`` with another suffix appended (as ``numpy.savez`` does) or in
    place of its own. The constructor deletes the previous update at ``path``. Files with other
    suffixes may be the user's own, so they are kept and count only if they change.

    A path that ``is_fresh`` was never used, and is not looked up before the run. NFS would remember
    that it is absent, even after a trainer on another machine has written it.

    Attributes:
        paths: All of these places.
    """

    def __init__(self, path: Path, *, is_fresh: bool = False) -> None:
        self._path = path
        if not is_fresh:
            remove_path(path)
        stems = (path.name, path.stem)
        others = [path.with_name(stem + suffix) for stem in stems for suffix in SUFFIXES]
        self._before = {other: None if is_fresh else _state(other) for other in others}
        self.paths = [path, *others]

    def written(self) -> list[Path]:
        """Return the update at ``path``, or else the files that the trainer wrote instead."""
        if self._path.exists():
            return [self._named_by_format()]
        return [path for path, before in self._before.items() if _state(path) not in (None, before)]

    def _named_by_format(self) -> Path:
        """Rename the output of ``torch.save`` or NumPy, because uploads go by the suffix."""
        if not self._path.is_file():
            return self._path
        with self._path.open("rb") as file:
            first = file.read(6)
        if first == b"\x93NUMPY":
            suffix = ".npy"
        elif first.startswith(b"PK\x03\x04"):
            try:
                with zipfile.ZipFile(self._path) as archive:
                    is_npz = all(name.endswith(".npy") for name in archive.namelist())
            except zipfile.BadZipFile:
                return self._path  # The upload reports it.
            suffix = ".npz" if is_npz else ".pt"
        else:
            return self._path
        target = self._path.with_name(self._path.name + suffix)
        remove_path(target)
        return replace_file(self._path, target)


def _state(path: Path) -> tuple[int, ...] | None:
    if not path.is_file():
        return None
    state = path.stat()
    # On Windows, ctime is the creation time, which overwriting a file does not change.
    return state.st_ino, state.st_size, state.st_mtime_ns, state.st_ctime_ns


def read_metrics(path: Path, best_metric: str | None = None) -> tuple[dict[str, float], list[str]]:
    """Return the valid metrics in a file, and a message for each problem. The file is optional."""
    if not path.exists():
        return {}, []
    document, problems = _read_object(path)
    metrics, found = validated(document, best_metric=best_metric)
    problems += [f"{path}: {warning.message}" for warning in found]
    problems += [
        f"{path}: {name!r} is reported as a metric, and does not weight the update. "
        "Set the weight with save_update or --num-examples"
        for name in _count_names(metrics)
    ]
    return metrics, problems


def read_evaluation(
    path: Path, best_metric: str | None = None
) -> tuple[dict[str, float], Any, list[str]]:
    """Return an evaluation command's valid metrics, unchecked ``num_examples`` and problems."""
    document, problems = _read_object(path) if path.exists() else ({}, [])
    scores, count = split_num_examples(document)
    metrics, found = validated(scores, "evaluation", best_metric)
    problems += [f"{path}: {warning.message}" for warning in found]
    if count is None:
        problems += [
            f"{path}: {name!r} is reported as a metric. To weight this site's scores with it, "
            "name it num_examples"
            for name in _count_names(metrics)
        ]
    if not metrics and not problems:
        problems.append(f"the evaluation wrote no metrics to {path} (GRADSHARDING_METRICS)")
    return metrics, count, problems


def _count_names(metrics: dict[str, float]) -> list[str]:
    return [name for name in metrics if is_like_num_examples(name) or _COUNT_NAME.fullmatch(name)]


def _read_object(path: Path) -> tuple[dict[str, Any], list[str]]:
    document = None
    try:
        if path.is_file() and path.stat().st_size <= _MAX_BYTES:
            document = json.loads(retry_if_stale(path.read_bytes, path))
    except OSError as error:
        return {}, [f"ignoring the metrics in {path}: {error.strerror}"]
    except ValueError, RecursionError:
        pass
    if not isinstance(document, dict):
        expected = f'a JSON object of at most {_MAX_BYTES >> 10} KiB, such as {{"loss": 0.31}}'
        return {}, [f"ignoring the metrics in {path}: expected {expected}"]
    return document, []
