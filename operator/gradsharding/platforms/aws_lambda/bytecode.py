"""Compile the bytecode of a deployment package.

A function cannot write to its code directory, so without bytecode every cold start compiles each
module that it imports. The files use unchecked hashes (PEP 552): they contain no timestamp, and
Python loads them without reading the source.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

TASK_ROOT = "/var/task"
"""The directory in which Lambda unpacks the zip. Bytecode records the path of its source."""

_IDENTIFY = "import sys; print(sys.implementation.cache_tag, sys.version_info.releaselevel)"


def find_interpreter(python: str) -> str | None:
    """Find CPython of a version such as ``3.14``: this interpreter, or ``python3.14`` on PATH."""
    expected = f"cpython-{python.replace('.', '')} final"  # pre-releases change the format
    for candidate in (sys.executable, shutil.which(f"python{python}")):
        # A version manager's shim may be on PATH without the interpreter behind it.
        if candidate and _output(candidate, "-c", _IDENTIFY) == expected:
            return candidate
    return None


def compile_entries(entries: Mapping[str, bytes], python: str) -> dict[str, bytes]:
    """Return the bytecode of the Python files by archive name, or nothing if it cannot be built."""
    interpreter = find_interpreter(python)
    if interpreter is None:
        return {}
    try:
        with tempfile.TemporaryDirectory(prefix="gradsharding-bytecode-") as directory:
            root = Path(directory)
            for name, body in entries.items():
                if name.endswith(".py"):
                    (root / name).parent.mkdir(parents=True, exist_ok=True)
                    (root / name).write_bytes(body)
            options = ("-q", "--invalidation-mode=unchecked-hash", "-s", directory, "-p", TASK_ROOT)
            if _output(interpreter, "-m", "compileall", *options, directory) is None:
                return {}
            return {p.relative_to(root).as_posix(): p.read_bytes() for p in root.rglob("*.pyc")}
    except OSError:
        return {}


def _output(interpreter: str, *arguments: str) -> str | None:
    """Run Python, isolated from the user's settings. Return its output, or None if it fails."""
    command = [interpreter, "-I", "-S", *arguments]
    try:
        done = subprocess.run(  # noqa: S603
            command, stdin=subprocess.DEVNULL, capture_output=True, check=True
        )
    except (OSError, subprocess.CalledProcessError):
        return None
    return done.stdout.decode(errors="replace").strip()
