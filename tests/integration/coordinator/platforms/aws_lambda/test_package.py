"""Contents, pinning and reproducibility of the deployment package."""

import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest
from support.environment import callers_proxy

from gradsharding._coordinator.platforms.aws_lambda import package
from gradsharding._coordinator.platforms.aws_lambda.package import (
    LIMIT,
    PYTHONS,
    Target,
    build,
    lock_file,
    pinned,
    reducer_files,
    write_zip,
)
from gradsharding.errors import DeployFailed

BUILT_ONCE = pytest.mark.xdist_group("lambda-package")
LIBRARIES = ("cffi", "cryptography", "numpy", "pycparser")

LOCK = """numpy==2.4.6 ; python_full_version < '3.12' \\
    --hash=sha256:aa \\
    --hash=sha256:bb
    # via gradsharding (pyproject.toml)
numpy==2.5.5 ; python_full_version >= '3.12' \\
    --hash=sha256:cc
# a comment
other==1 \\
    --hash=sha256:dd
"""


def test_pins_follow_target_python():
    hashes = {
        "numpy==2.4.6": ("sha256:aa", "sha256:bb"),
        "numpy==2.5.5": ("sha256:cc",),
        "other==1": ("sha256:dd",),
    }
    assert pinned(LOCK, "3.11") == {name: hashes[name] for name in ("numpy==2.4.6", "other==1")}
    assert pinned(LOCK, "3.14") == {name: hashes[name] for name in ("numpy==2.5.5", "other==1")}


@pytest.mark.parametrize("python", PYTHONS)
def test_lock_pins_each_library_once_for_each_runtime(python):
    pins = pinned(lock_file().read_text(), python)
    assert [pin.partition("==")[0] for pin in pins] == [*LIBRARIES]
    for pin, hashes in pins.items():
        assert len(hashes) > (1 if pin.startswith("pycparser") else 20)
        assert all(len(digest) == len("sha256:") + 64 for digest in hashes)


def test_zip_is_independent_of_entry_order_and_time(tmp_path):
    entries = {"b/c.py": b"x" * 1000, "a.py": b""}
    write_zip(tmp_path / "1.zip", entries)
    write_zip(tmp_path / "2.zip", dict(reversed(entries.items())))
    assert (tmp_path / "1.zip").read_bytes() == (tmp_path / "2.zip").read_bytes()
    with zipfile.ZipFile(tmp_path / "1.zip") as archive:
        assert [info.filename for info in archive.infolist()] == ["a.py", "b/c.py"]
        assert {info.date_time for info in archive.infolist()} == {(1980, 1, 1, 0, 0, 0)}
        assert {info.external_attr >> 16 for info in archive.infolist()} == {0o100644}
        assert archive.read("b/c.py") == b"x" * 1000


@BUILT_ONCE
def test_package_contains_only_reducer_and_its_libraries(package_here):
    with zipfile.ZipFile(package_here.path) as archive:
        bytecode = [name for name in archive.namelist() if name.endswith(".pyc")]
        names = [name for name in archive.namelist() if name not in bytecode]
        assert {
            archive.read(name) for name in names if name.startswith("gradsharding_reducer/")
        } == set(reducer_files().values())
    tops = {name.partition("/")[0] for name in names}
    metadata = {f"{pin.replace('==', '-')}.dist-info" for pin in package_here.pins}
    backend = f"_cffi_backend{sysconfig.get_config_var('EXT_SUFFIX')}"
    assert tops == {"gradsharding_reducer", *LIBRARIES, "numpy.libs", backend, *metadata}
    assert not [
        n
        for n in names
        if "/tests/" in n or "__pycache__" in n or n.endswith((".pyi", ".h", ".a", ".pyc"))
    ]
    assert {n.partition("/")[0] for n in names if "LICENSE" in n} >= metadata
    assert len(bytecode) == sum(name.endswith(".py") for name in names)
    assert package_here.size < LIMIT


@BUILT_ONCE
def test_unzipped_package_is_self_contained(task_root):
    """Import the reducer and numpy's public modules, and run AES, without site-packages."""
    program = """
import sys
sys.path.insert(0, sys.argv[1])
import gradsharding_reducer.entrypoints.aws_lambda, numpy
import numpy.fft, numpy.linalg, numpy.ma, numpy.polynomial, numpy.random, numpy.testing, numpy.typing
assert numpy.linalg.inv(numpy.eye(3)).trace() == 3
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
block = Cipher(algorithms.AES(bytes(32)), modes.CTR(bytes(16))).encryptor().update(bytes(16))
assert block.hex() == "dc95c078a2408989ad48a21492842087"
foreign = [m.__file__ for m in list(sys.modules.values()) if "site-packages" in (getattr(m, "__file__", None) or "")]
assert not foreign, foreign
assert gradsharding_reducer.kernels.name() != "numpy"
assert numpy.__file__.startswith(sys.argv[1])
"""
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", program, str(task_root)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.soak
@BUILT_ONCE
def test_build_is_reproducible(package_here, tmp_path):
    with callers_proxy():
        again = build(tmp_path / "made", package_here.target)
    assert again.path.read_bytes() == package_here.path.read_bytes()
    assert again.code_sha256 == package_here.code_sha256


def test_download_rejects_hash_mismatch(tmp_path, monkeypatch):
    name = "numpy-2.5.5-cp314-cp314-manylinux_2_28_x86_64.whl"
    with zipfile.ZipFile(tmp_path / name, "w") as wheel:
        wheel.writestr(
            "numpy-2.5.5.dist-info/METADATA", "Metadata-Version: 2.1\nName: numpy\nVersion: 2.5.5\n"
        )
        wheel.writestr("numpy-2.5.5.dist-info/WHEEL", "Wheel-Version: 1.0\n")
        wheel.writestr("numpy-2.5.5.dist-info/RECORD", "")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    (tmp_path / "into").mkdir()
    with pytest.raises(DeployFailed, match=r"numpy==2\.5\.5.*python3\.14.*x86_64") as caught:
        package.download(
            {"numpy==2.5.5": ["sha256:" + "0" * 64]}, Target("3.14"), tmp_path / "into"
        )
    assert caught.value.reason == "WheelsUnavailable"
    assert "do not match the hashes" in str(caught.value).lower()


def test_missing_pip_mentions_the_operator_image(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "pip", None)
    with pytest.raises(DeployFailed, match="operator image") as caught:
        package.download({}, Target("3.14"), tmp_path)
    assert caught.value.reason == "WheelsUnavailable"


def test_pip_error_redacts_urls():
    stderr = "WARNING: x\nERROR: Could not fetch https://user:secret@index.example/simple/ for numpy\nERROR: more\n"
    assert package._pip_error(stderr) == "Could not fetch [URL removed] for numpy"
    assert (
        package._pip_error("ERROR: Exception:\nTraceback\n  x\nOSError: no space\n")
        == "OSError: no space"
    )


def test_build_rejects_oversized_package(tmp_path):
    with pytest.raises(DeployFailed, match=r"\b10 bytes") as caught:
        build(tmp_path, Target(), limit=10, fetch=lambda pins, target, directory: None)
    assert caught.value.reason == "PackageTooLarge"


def test_build_reports_unusable_directory(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(DeployFailed, match=r"file/.*\.zip") as caught:
        build(tmp_path / "file", Target(), fetch=lambda pins, target, directory: None)
    assert caught.value.reason == "DirectoryUnusable"


def test_command_offers_supported_runtimes():
    from typing import get_args

    from gradsharding.cli.commands.infrastructure import aws_lambda

    assert get_args(aws_lambda.Python) == PYTHONS
    assert get_args(aws_lambda.Arch) == tuple(package.ARCHITECTURES)
    assert Path(lock_file()).name == "reducer.lock"
