"""Fetch Wine, Windows' CPython and the oldest supported NumPy. Nothing here starts Wine."""

import hashlib
import os
import shutil
import sys
import tempfile
from pathlib import Path

from ceph.packages import SetupError, output
from support.oldest_libraries import minimum_versions

CHECKOUT = Path(__file__).resolve().parents[2]
LOCK = CHECKOUT / "requirements/client.lock"
PYTHON_VERSION = (CHECKOUT / ".python-version").read_text().strip()
OLD_NUMPY = f"numpy=={minimum_versions()['numpy']}"

DEBIAN_PACKAGES = {"mmdebstrap": "mmdebstrap", "bindfs": "bindfs", "ip": "iproute2"}
UV_INSTALL = (sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable)


def install_programs():
    """Install the Debian packages whose programs are missing."""
    missing = [package for program, package in DEBIAN_PACKAGES.items() if not shutil.which(program)]
    if not missing:
        return
    if not shutil.which("apt-get"):
        raise SetupError(f"Install {', '.join(missing)}, or run this in Debian.")
    print(f"Installing {', '.join(missing)} ...", flush=True)
    output(["apt-get", "update"])
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    output(["apt-get", "install", "--yes", "--no-install-recommends", *missing], env=environment)


def wine_root(cache):
    """Return a Debian 13 file system with Wine 10, and download it if needed.

    Python calls CopyFile2 and WMI, which Debian 12's Wine 8 lacks.
    """
    root = cache / "debian-13"
    if root.is_dir():
        return root
    print(f"Installing Wine into {root} (once) ...", flush=True)
    with tempfile.TemporaryDirectory(dir=cache) as name:
        folder = Path(name, "root")
        output(["mmdebstrap", "--variant=apt", "--include=wine,wine64", "trixie", folder])
        folder.rename(root)  # last, so that an interrupted run starts again
    return root


def unpacked(cache):
    """Return the folder that holds ``python`` and ``old-numpy``, and download them if needed."""
    contents = f"{PYTHON_VERSION} {OLD_NUMPY} {LOCK.read_text()}"
    root = cache / hashlib.sha256(contents.encode()).hexdigest()[:12]
    if root.is_dir():
        return root
    if not shutil.which("micromamba"):
        raise SetupError("Install micromamba: see contributing/testing.md.")
    print(f"Unpacking Windows' Python and {OLD_NUMPY} into {root} (once) ...", flush=True)
    with tempfile.TemporaryDirectory(dir=cache) as name:
        folder = Path(name, "root")
        output([*UV_INSTALL, "--no-build", "--target", folder / "old-numpy", OLD_NUMPY])
        _install_python(folder / "python")
        folder.rename(root)  # last, so that an interrupted run starts again
    return root


def _install_python(folder):
    create = ["micromamba", "create", "--yes", "--prefix", folder, "--platform", "win-64"]
    output([*create, "--override-channels", "--channel", "conda-forge", f"python={PYTHON_VERSION}"])
    shutil.rmtree(folder / "lib", ignore_errors=True)  # Wine would confuse it with Lib
    platform = ["--python-platform", "windows", "--python-version", PYTHON_VERSION]
    target = ["--target", folder / "Lib/site-packages"]
    output([*UV_INSTALL, *platform, *target, "--require-hashes", "-r", LOCK])
