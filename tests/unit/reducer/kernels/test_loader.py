"""The loader uses a library only if it is current and fits this machine, and honors the variable."""

import os
from pathlib import Path

import pytest

from gradsharding_reducer import kernels

MACHINE = os.uname().machine
LIBRARY = kernels.DIRECTORY / kernels.file_name(MACHINE)
SOURCES = Path(__file__).parents[4] / "reducer_image/kernels"


def test_variable_is_read_at_every_call(monkeypatch):
    native = {"x86_64": "avx2", "aarch64": "neon"}[MACHINE]
    for value, expected in [("numpy", "numpy"), ("auto", native), ("numpy", "numpy"), ("", native)]:
        monkeypatch.setenv("GRADSHARDING_KERNELS", value)
        assert kernels.name() == expected
        assert (kernels.library() is None) == (expected == "numpy")


@pytest.mark.parametrize("value", ["NumPy", "avx2", "0", " numpy"])
def test_invalid_variable_is_rejected(monkeypatch, value):
    monkeypatch.setenv("GRADSHARDING_KERNELS", value)
    with pytest.raises(ValueError, match=f"GRADSHARDING_KERNELS.*'{value}'"):
        kernels.library()


def test_library_is_stale_after_a_source_changes(tmp_path):
    for path in SOURCES.glob("*.*"):
        (tmp_path / path.name).write_bytes(path.read_bytes())
    assert kernels.load(LIBRARY, tmp_path) is not None
    (tmp_path / "new.h").write_text("#define NEW\n")
    assert kernels.load(LIBRARY, tmp_path) is None


def test_installed_library_needs_no_sources(tmp_path):
    assert kernels.load(LIBRARY, tmp_path) is not None


def test_unusable_library_is_not_loaded(tmp_path):
    foreign = bytearray(LIBRARY.read_bytes())
    foreign[18:20] = (243).to_bytes(2, "little")  # e_machine: RISC-V
    (tmp_path / "foreign.so").write_bytes(foreign)
    (tmp_path / "empty.so").touch()
    for name in ("foreign.so", "empty.so", "missing.so"):
        assert kernels.load(tmp_path / name, tmp_path) is None


def test_only_functions_import_ctypes():
    """The numpy folds must also run on a Python that was built without libffi."""
    for path in kernels.DIRECTORY.glob("*.py"):
        lines = path.read_text().splitlines()
        assert not [line for line in lines if line.startswith(("import ctypes", "from ctypes"))]
