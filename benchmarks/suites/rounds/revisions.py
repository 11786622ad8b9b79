"""Run the product as it was at another Git revision."""

import compileall
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from harness.backend import ROOT

PACKAGES = ("operator", "reducer_image")


def export(revision: str, directory: Path) -> Path:
    """Extract the packages of a revision into ``directory`` and return it. Exits if Git cannot."""
    archive = subprocess.run(
        ["git", "-C", str(ROOT), "archive", "--end-of-options", revision, *PACKAGES],
        capture_output=True,
        check=False,
    )
    if archive.returncode:
        raise SystemExit(
            f"Cannot export --revision {revision} ({archive.stderr.decode().strip()}). "
            "Use a commit of this clone; a shallow clone needs `git fetch --unshallow`."
        )
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    # Git does not hold the compiled kernels. Without them the revision would seem much slower.
    for library in ROOT.glob("reducer_image/*/kernels/libkernels-*.so"):
        if (target := directory / library.relative_to(ROOT)).parent.is_dir():
            shutil.copy(library, target)
    return directory


def interpreter(source: Path, directory: Path) -> str:
    """Return a Python that imports the packages under ``source``, and this environment's libraries.

    Reducers ignore PYTHONPATH, so each version needs its own environment.
    """
    venv.create(directory, symlinks=True)
    packages = [str(source / name) for name in PACKAGES]
    libraries = [path for path in sys.path if Path(path).name.endswith("-packages")]
    paths = Path(sysconfig.get_path("purelib", "venv", {"base": str(directory)}), "source.pth")
    paths.write_text("\n".join([*packages, *libraries]) + "\n", encoding="utf-8")
    for package in packages:
        compileall.compile_dir(package, quiet=2)
    return str(directory / "bin" / "python")
