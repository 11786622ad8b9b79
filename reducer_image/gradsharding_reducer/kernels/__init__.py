"""Load the native kernels, which compute the same bits as the numpy folds with less CPU time.

The library is optional. If it is missing, was built for another machine or from other sources, or
needs instructions that this CPU lacks, the numpy folds run. Each family of kernels has a binding
module in this package. The C sources and their build script are in ``reducer_image/kernels/``.
"""

from __future__ import annotations

import functools
import os
import sys
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import ctypes

VARIABLE = "GRADSHARDING_KERNELS"
NUMPY = "numpy"
INSTRUCTION_SETS = {"x86_64": "avx2", "aarch64": "neon"}
DIRECTORY = Path(__file__).parent
# Exists only in a checkout, where the sources can change after the library was built.
SOURCES = DIRECTORY.parent.parent / "kernels"


def library() -> ctypes.CDLL | None:
    """Return the native library, or None if the numpy folds must run.

    Raises:
        ValueError: ``GRADSHARDING_KERNELS`` is invalid.
    """
    return None if numpy_requested() else _default_library()


def name() -> str:
    """Return which kernels run in this process: ``avx2``, ``neon`` or ``numpy``.

    Raises:
        ValueError: ``GRADSHARDING_KERNELS`` is invalid.
    """
    return NUMPY if library() is None else INSTRUCTION_SETS[os.uname().machine]


def numpy_requested() -> bool:
    """Return whether ``GRADSHARDING_KERNELS`` selects the numpy folds.

    Raises:
        ValueError: The variable is set to something other than ``auto`` or ``numpy``.
    """
    value = os.environ.get(VARIABLE) or "auto"
    if value not in ("auto", NUMPY):
        raise ValueError(f"{VARIABLE} is {value[:40]!r}. Set it to auto or numpy, or unset it.")
    return value == NUMPY


def file_name(architecture: str) -> str:
    """Return the name of the library for ``x86_64`` or ``aarch64``."""
    return f"libkernels-{architecture}.so"


def source_stamp(sources: Path) -> str:
    """Return the text that identifies a library built from a directory's C files and script."""
    checksum = 0
    for path in sorted([*sources.glob("*.[ch]"), sources / "build.py"]):
        checksum = zlib.crc32(path.read_bytes(), checksum)
    return f"gradsharding-kernels-{checksum:08x}"


def is_current(path: Path, sources: Path = SOURCES) -> bool:
    """Check that a library exists and, in a checkout, that it was built from these sources.

    A stale library may take other arguments than the bindings pass.
    """
    if not path.is_file():
        return False
    return not (sources / "cpu.c").exists() or source_stamp(sources).encode() in path.read_bytes()


def load(path: Path, sources: Path = SOURCES) -> ctypes.CDLL | None:
    """Load a library, or return None unless it is current and this CPU can run it."""
    try:
        import ctypes

        if not is_current(path, sources):
            return None
        loaded = ctypes.CDLL(str(path))
        if not loaded.gs_cpu_supported():
            return None
        loaded.gs_fill_tables()
    except ImportError, OSError, AttributeError:
        return None
    return loaded


@functools.cache
def _default_library() -> ctypes.CDLL | None:
    return load(DIRECTORY / file_name(os.uname().machine)) if sys.platform == "linux" else None
