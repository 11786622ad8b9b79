"""Build the Lambda deployment package: a reproducible zip of the reducer, its kernels and libraries.

numpy and cryptography come from the wheels that the reducer's lock file pins by hash, selected for
the function's Python version and architecture rather than this machine's. See
https://docs.aws.amazon.com/lambda/latest/dg/python-package.html

A function cannot write to its code directory, so without bytecode every cold start compiles each
module that it imports. The files use unchecked hashes (PEP 552): they contain no timestamp, and
Python loads them without reading the source.
"""

from __future__ import annotations

import base64
import hashlib
import importlib.util
import shutil
import subprocess
import sys
import tempfile
import zipfile
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Any

from packaging.requirements import Requirement

from gradsharding.errors import DeployFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer import kernels
from gradsharding_reducer.custom.declaration import FOLDER

if TYPE_CHECKING:
    from collections.abc import Mapping

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    Fetch = Callable[[Mapping[str, Iterable[str]], "Target", Path], None]

HANDLER = "gradsharding_reducer.entrypoints.aws_lambda.handler"

DEFAULT_PYTHON = "3.14"
"""The version of the reducer's image too."""

PYTHONS = (DEFAULT_PYTHON, "3.15")
"""The Lambda runtimes that can run the reducer."""

ARCHITECTURES = {"x86_64": "x86_64", "arm64": "aarch64"}
"""Maps Lambda's architecture names to those in wheel tags."""

PLATFORMS = ("manylinux_2_28", "manylinux_2_27", "manylinux_2_17")
"""Wheel platforms compatible with glibc 2.34 of Amazon Linux 2023, in order of preference."""

LIMIT = 50_000_000
"""The size limit in bytes for uploading a zip directly:
https://docs.aws.amazon.com/lambda/latest/dg/gettingstarted-limits.html"""

LEFT_OUT = (
    # Tests and their helpers.
    "*/tests/*", "*/_tests/*", "*/conftest.py", "*_tests.cpython-*.so", "numpy/_core/_simd.cpython-*.so",
    # For compilers, type checkers and packagers.
    "*.pyi", "*.pxd", "*.h", "*.a", "*.c", "*.pyx", "*.in", "*.pc", "*.ini", "*/py.typed", "numpy/f2py/*",
    "numpy/_pyinstaller/*", "numpy/random/_examples/*", "numpy/_core/lib/*", "numpy/_core/include/*",
    # Metadata that omitting files would invalidate, and bytecode caches.
    "*.dist-info/RECORD", "*.dist-info/entry_points.txt", "*/__pycache__/*", "*.pyc",
)  # fmt: skip
"""Omitting these saves 20 of numpy's 54 MB. Licenses and all public modules but f2py are kept."""

_EPOCH = (1980, 1, 1, 0, 0, 0)
_MODE = 0o100644 << 16

TASK_ROOT = "/var/task"
"""The directory in which Lambda unpacks the zip. Bytecode records the path of its source."""

_IDENTIFY = "import sys; print(sys.implementation.cache_tag, sys.version_info.releaselevel)"


@dataclass(frozen=True, slots=True)
class Target:
    """The package's Python version, such as ``3.14``, and Lambda architecture name."""

    python: str = DEFAULT_PYTHON
    arch: str = "x86_64"

    @property
    def runtime(self) -> str:
        """The Lambda runtime identifier."""
        return f"python{self.python}"


def target_of(
    current: Mapping[str, Any] | None, python: str | None = None, arch: str | None = None
) -> Target:
    """Select the requested target, defaulting to that of the existing function's configuration.

    An unsupported existing runtime, which could not parse the code, is replaced by the default.
    """
    existing = current or {}
    runtime = str(existing.get("Runtime", "")).removeprefix("python")
    default_python = runtime if runtime in PYTHONS else DEFAULT_PYTHON
    return Target(
        python or default_python, arch or (existing.get("Architectures") or ["x86_64"])[0]
    )


@dataclass(frozen=True, slots=True)
class Package:
    """A built zip. ``code_sha256`` is base64, as Lambda reports it."""

    path: Path
    size: int
    code_sha256: str
    target: Target
    pins: tuple[str, ...]
    """The bundled requirements, such as ``numpy==2.5.5``."""
    kernels: str = "numpy"
    """``avx2`` or ``neon``, or ``numpy`` if this installation has no library for the target."""
    has_bytecode: bool = False


def build(
    directory: Path,
    target: Target,
    methods: Mapping[str, bytes] | None = None,
    *,
    limit: int = LIMIT,
    fetch: Fetch | None = None,
    kernel_directory: Path = kernels.DIRECTORY,
) -> Package:
    """Build ``gradsharding-reducer-<runtime>-<arch>.zip``.

    Args:
        directory: The output directory, which is created if necessary.
        target: The function's Python version and architecture.
        methods: The files of custom methods, by name.
        limit: The zip must be smaller than this many bytes.
        fetch: Places the pinned wheels in a directory. Defaults to ``download``, which fetches
            about 21 MB unless pip has them cached.
        kernel_directory: The directory of the compiled kernels.

    Raises:
        DeployFailed: ``WheelsUnavailable``, ``PackageTooLarge`` or ``DirectoryUnusable``.
    """
    pins = pinned(lock_file().read_text(), target.python)
    path = directory / f"gradsharding-reducer-{target.runtime}-{target.arch}.zip"
    with tempfile.TemporaryDirectory(prefix="gradsharding-package-") as wheels:
        (fetch or download)(pins, target, Path(wheels))
        entries = dict(wheel_files(sorted(Path(wheels).glob("*.whl"))))
    entries |= reducer_files(target.arch, kernel_directory)
    bytecode = compile_entries(entries, target.python)
    # These get no bytecode, because a reducer compiles the very bytes whose digest it has checked.
    entries |= {f"{FOLDER}/{name}": source for name, source in (methods or {}).items()}
    try:
        directory.mkdir(parents=True, exist_ok=True)
        write_zip(path, entries | bytecode)
        body = path.read_bytes()
    except OSError as error:
        raise DeployFailed(
            Reason.DIRECTORY_UNUSABLE, f"cannot write {path}: {error.strerror}"
        ) from None
    if len(body) >= limit:
        raise DeployFailed(
            Reason.PACKAGE_TOO_LARGE,
            f"{path} is {len(body)} bytes; a direct upload to Lambda must be under {limit} bytes",
        )
    digest = base64.b64encode(hashlib.sha256(body).digest()).decode()
    is_native = _library_entry(target.arch) in entries
    name = kernels.INSTRUCTION_SETS[ARCHITECTURES[target.arch]] if is_native else kernels.NUMPY
    return Package(path, len(body), digest, target, tuple(sorted(pins)), name, bool(bytecode))


def lock_file() -> Path:
    """Locate the reducer's lock file, in the installed package or else in the checkout."""
    installed = Path(__file__).with_name("reducer.lock")
    return (
        installed
        if installed.exists()
        else Path(__file__).parents[5] / "requirements" / "reducer.lock"
    )


def pinned(lock: str, python: str) -> dict[str, tuple[str, ...]]:
    """Map each locked requirement that applies to this Python version to its hashes.

    Markers are evaluated here because pip would evaluate them for its own interpreter.
    """
    environment = {
        "python_version": python,
        "python_full_version": f"{python}.0",
        "sys_platform": "linux",
        "implementation_name": "cpython",
        "platform_python_implementation": "CPython",
    }
    pins = {}
    for line in lock.replace("\\\n", " ").splitlines():
        words, *hashes = line.partition(" #")[0].split(" --hash=")
        if not words.strip() or words.startswith(("#", " ")):
            continue
        requirement = Requirement(words.strip())
        if requirement.marker is None or requirement.marker.evaluate(environment):
            pins[f"{requirement.name}{requirement.specifier}"] = tuple(
                digest.strip() for digest in hashes
            )
    return pins


def download(pins: Mapping[str, Iterable[str]], target: Target, directory: Path) -> None:
    """Download and hash-check the wheels with pip. Raises DeployFailed (WheelsUnavailable)."""
    if importlib.util.find_spec("pip") is None:
        raise DeployFailed(
            Reason.WHEELS_UNAVAILABLE,
            "pip is needed to download wheels, and is not installed. The operator image has no pip "
            "by design: run this command outside it, with the same release. In any other "
            f"installation, run {sys.executable} -m ensurepip",
        )
    requirements = directory / "requirements.txt"
    requirements.write_text(
        "".join(
            " ".join([pin, *(f"--hash={digest}" for digest in hashes)]) + "\n"
            for pin, hashes in sorted(pins.items())
        )
    )
    platforms = [f"--platform={name}_{ARCHITECTURES[target.arch]}" for name in PLATFORMS]
    command = [
        sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-input", "--no-deps",
        "--require-hashes", "--only-binary=:all:", "--implementation=cp", f"--python-version={target.python}",
        *platforms, f"--dest={directory}", f"--requirement={requirements}",
    ]  # fmt: skip
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise DeployFailed(
            Reason.WHEELS_UNAVAILABLE,
            f"pip cannot download {', '.join(sorted(pins))} for {target.runtime} "
            f"on {target.arch}: {_pip_error(done.stderr)}",
        )


def wheel_files(wheels: Iterable[Path]) -> Iterable[tuple[str, bytes]]:
    """Yield the name and content of each file in these wheels that the function needs."""
    for wheel in wheels:
        with zipfile.ZipFile(wheel) as archive:
            for info in archive.infolist():
                if not info.is_dir() and not any(
                    fnmatchcase(info.filename, glob) for glob in LEFT_OUT
                ):
                    yield info.filename, archive.read(info)


def reducer_files(
    arch: str = "x86_64", kernel_directory: Path = kernels.DIRECTORY
) -> dict[str, bytes]:
    """Return the reducer's source files and, if built, its kernels for ``arch``, by archive name."""
    spec = importlib.util.find_spec("gradsharding_reducer")
    assert spec is not None
    assert spec.origin is not None
    folder = Path(spec.origin).parent
    files = {
        f"{folder.name}/{file.relative_to(folder).as_posix()}": file.read_bytes()
        for file in folder.rglob("*.py")
    }
    library = kernel_directory / kernels.file_name(ARCHITECTURES[arch])
    if kernels.is_current(library):
        files[_library_entry(arch)] = library.read_bytes()
    return files


def _library_entry(arch: str) -> str:
    return f"gradsharding_reducer/kernels/{kernels.file_name(ARCHITECTURES[arch])}"


def write_zip(path: Path, entries: Mapping[str, bytes]) -> None:
    """Write a zip atomically and reproducibly, with sorted names, a fixed date and mode 0644.

    Its bytes depend only on the entries and on zlib.
    """
    draft = path.with_suffix(".draft")
    with zipfile.ZipFile(draft, "w", zipfile.ZIP_DEFLATED, compresslevel=6) as archive:
        for name, body in sorted(entries.items()):
            info = zipfile.ZipInfo(name, _EPOCH)
            info.external_attr = _MODE
            info.create_system = 3  # Unix, regardless of the host
            info.compress_type = zipfile.ZIP_DEFLATED
            archive.writestr(info, body, compresslevel=6)
    draft.replace(path)


def _pip_error(stderr: str) -> str:
    """Extract pip's error message without URLs, since an index URL may contain a password."""
    lines = [line.strip() for line in stderr.splitlines() if line.strip()] or ["pip gave no reason"]
    errors = [
        line.removeprefix("ERROR: ")
        for line in lines
        if line.startswith("ERROR: ") and "Exception:" not in line
    ]
    words = (errors[0] if errors else lines[-1]).split()
    return " ".join("[URL removed]" if "://" in word else word for word in words)[:500]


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
            return {
                path.relative_to(root).as_posix(): path.read_bytes() for path in root.rglob("*.pyc")
            }
    except OSError:
        return {}


def _output(interpreter: str, *arguments: str) -> str | None:
    """Run Python, isolated from the user's settings. Return its output, or None if it fails."""
    command = [interpreter, "-I", "-S", *arguments]
    try:
        done = subprocess.run(  # noqa: S603
            command, stdin=subprocess.DEVNULL, capture_output=True, check=True
        )
    except OSError, subprocess.CalledProcessError:
        return None
    return done.stdout.decode(errors="replace").strip()
