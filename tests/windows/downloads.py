"""Fetch Wine, Windows' CPython and NumPy 1.26. Nothing here starts Wine."""

import hashlib
import os
import shutil
import sys
import tempfile
from pathlib import Path

from ceph.packages import SetupError, output

LOCK = Path(__file__).parents[2] / "requirements/client.lock"
PYTHON_VERSION = "3.11"
"""Later versions call CopyFile2 and WMI, which Wine 8 lacks."""

DEBIAN_PACKAGES = {"wine": ["wine", "wine64"], "bindfs": ["bindfs"], "ip": ["iproute2"]}
UV_INSTALL = (sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable)

# Wheels that are written in Rust import this function from a library that Wine 8 lacks.
PROCESS_PRNG = """
unsigned char SystemFunction036(void *buffer, unsigned long length);

__declspec(dllexport) int ProcessPrng(void *buffer, unsigned long long length) {
    return SystemFunction036(buffer, length);
}

int DllMainCRTStartup(void) { return 1; }
"""


def install_programs():
    """Install the Debian packages whose programs are missing."""
    missing = []
    for program, packages in DEBIAN_PACKAGES.items():
        if not shutil.which(program):
            missing += packages
    if not missing:
        return
    if not shutil.which("apt-get"):
        raise SetupError(f"Install {', '.join(missing)}, or run this in Debian 12.")
    print(f"Installing {', '.join(missing)} ...", flush=True)
    output(["apt-get", "update"])
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    output(["apt-get", "install", "--yes", "--no-install-recommends", *missing], env=environment)


def unpacked(cache):
    """Return the folder that holds ``python`` and ``old-numpy``, and download them if needed."""
    root = cache / hashlib.sha256(LOCK.read_bytes()).hexdigest()[:12]
    if root.is_dir():
        return root
    if not shutil.which("micromamba"):
        raise SetupError("Install micromamba: see contributing/testing.md.")
    print(f"Unpacking Windows' Python and NumPy 1.26 into {root} (once) ...", flush=True)
    with tempfile.TemporaryDirectory(dir=cache) as name:
        folder = Path(name, "root")
        output([*UV_INSTALL, "--no-build", "--target", folder / "old-numpy", "numpy==1.26.4"])
        _install_python(folder / "python")
        _link_process_prng(folder / "python")
        folder.rename(root)  # last, so that an interrupted run starts again
    return root


def _install_python(folder):
    create = ["micromamba", "create", "--yes", "--prefix", folder, "--platform", "win-64"]
    output([*create, "--override-channels", "--channel", "conda-forge", f"python={PYTHON_VERSION}"])
    shutil.rmtree(folder / "lib", ignore_errors=True)  # Wine would confuse it with Lib
    platform = ["--python-platform", "windows", "--python-version", PYTHON_VERSION]
    target = ["--target", folder / "Lib/site-packages"]
    output([*UV_INSTALL, *platform, *target, "--require-hashes", "-r", LOCK])


def _link_process_prng(folder):
    source = folder / "bcryptprimitives.c"
    source.write_text(PROCESS_PRNG)
    build = [sys.executable, "-m", "ziglang", "build-lib", "-dynamic", "-OReleaseSmall"]
    output([*build, "-target", "x86_64-windows-gnu", "-ladvapi32", source], cwd=folder)
