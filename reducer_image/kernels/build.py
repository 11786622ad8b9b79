"""Compile the C files in this directory to ``gradsharding_reducer/kernels/libkernels-ARCH.so``.

The ``ziglang`` package compiles for both Linux architectures on any host. Without it, ``cc``
compiles for the host. The libraries link to nothing, so they load with glibc and with musl.
"""

import argparse
import importlib.util
import platform
import runpy
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
PACKAGE = SOURCES.parent / "gradsharding_reducer" / "kernels"
# By path, because this script runs before the package is installed.
LOADER = runpy.run_path(str(PACKAGE / "__init__.py"))

FLAGS = [
    "-std=gnu23",
    "-O3",
    "-ffp-contract=off",  # a fused multiply-add rounds once, and numpy rounds twice
    "-fno-math-errno",  # makes a square root one instruction
    "-ffreestanding",
    "-fno-stack-protector",
    "-fPIC",
    "-Wall",
    "-Wextra",
]
VECTOR_FLAGS = {"x86_64": ["-mavx2", "-mf16c"], "aarch64": []}
SANITIZER_FLAGS = ["-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]


class BuildError(Exception):
    """A library could not be built."""


def build(architecture: str, output: Path = PACKAGE, *, sanitize: bool = False) -> Path:
    """Compile the library for one architecture into ``output`` and return its path.

    Raises:
        BuildError: No compiler is available, or it failed.
    """
    compiler = _host_compiler(architecture) if sanitize else _compiler(architecture)
    flags = [*FLAGS, f'-DGS_SOURCE_STAMP="{LOADER["source_stamp"](SOURCES)}"']
    flags += SANITIZER_FLAGS if sanitize else ["-g0"]
    link_flags = SANITIZER_FLAGS if sanitize else ["-nostdlib", "-s"]
    library: Path = output / LOADER["file_name"](architecture)
    output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".build-", dir=output) as scratch:
        objects = []
        for source in sorted(SOURCES.glob("*.c")):
            vector_flags = [] if source.name == "cpu.c" else VECTOR_FLAGS[architecture]
            objects.append(f"{scratch}/{source.stem}.o")
            _run([*compiler, *flags, *vector_flags, "-c", source.name, "-o", objects[-1]])
        linked = Path(scratch, library.name)
        _run([*compiler, "-shared", *link_flags, *objects, "-o", str(linked)])
        # Overwriting the file in place would crash the processes that have it loaded.
        linked.replace(library)
    return library


def _compiler(architecture: str) -> list[str]:
    if importlib.util.find_spec("ziglang") is None:
        return _host_compiler(architecture)
    target = ["-target", f"{architecture}-linux-gnu", "-mcpu=baseline"]
    return [sys.executable, "-m", "ziglang", "cc", *target]


def _host_compiler(architecture: str) -> list[str]:
    if (sys.platform, platform.machine()) != ("linux", architecture):
        raise BuildError(f"Compiling for {architecture} Linux needs ziglang: pip install ziglang")
    if shutil.which("cc") is None:
        raise BuildError("No C compiler named cc was found. Install gcc.")
    return ["cc"]


def _run(command: list[str]) -> None:
    status = subprocess.run(command, cwd=SOURCES, check=False).returncode
    if status != 0:
        raise BuildError(f"The compiler exited with status {status}: {' '.join(command)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--arch", choices=[*VECTOR_FLAGS, "all"], help="default: this machine's")
    parser.add_argument("--output", type=Path, default=PACKAGE, metavar="DIR")
    parser.add_argument("--sanitize", action="store_true", help="use cc with ASan and UBSan")
    arguments = parser.parse_args()
    chosen = arguments.arch or platform.machine().replace("arm64", "aarch64")
    if chosen not in [*VECTOR_FLAGS, "all"]:
        sys.exit(f"There are no kernels for {chosen}. The numpy folds run instead.")
    try:
        for architecture in VECTOR_FLAGS if chosen == "all" else [chosen]:
            build(architecture, arguments.output.resolve(), sanitize=arguments.sanitize)
    except (BuildError, OSError) as error:
        sys.exit(f"Could not build the kernels. {error}")


if __name__ == "__main__":
    main()
