"""Recognize the names that a worker's imports have made for that process alone."""

import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any


class ScratchNames:
    """Knows the worker's process ID and the random names that ``tempfile`` has drawn."""

    def __init__(self) -> None:
        self._patterns: dict[str, str] = {}
        """For each name, what the caller's import has in its place."""
        self._copied: set[Path] = set()

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Note the names that a block draws."""
        self._patterns[str(os.getpid())] = str(os.getppid())
        # An audit hook would be public, but cannot be removed, and would slow down training.
        internals: Any = tempfile
        names = internals._get_candidate_names()
        internals._name_sequence = map(self._record, names)
        try:
            yield
        finally:
            internals._name_sequence = names

    def _record(self, name: str) -> str:
        self._patterns[name] = rf"\w{{{len(name)}}}"
        return name

    def correspond(self, own: str, callers: str) -> bool:
        """Whether two strings differ in nothing but such names."""
        names = [name for name in self._patterns if name in own]
        if not names:
            return False
        pattern = re.escape(own)
        for name in names:
            pattern = pattern.replace(name, self._patterns[name])
        return re.fullmatch(pattern, callers) is not None

    def copy_files(self, own: str, callers: str) -> None:
        """Copy what the caller has put there, such as prepared data. Raises OSError."""
        target = Path(own)
        if not self._copied.isdisjoint([target, *target.parents]):
            return
        self._copied.add(target)
        if Path(callers).is_dir():
            shutil.copytree(callers, target, dirs_exist_ok=True)
        elif Path(callers).is_file():
            shutil.copy(callers, target)
