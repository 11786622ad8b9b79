"""Compile the kernels for both Linux architectures when Hatchling builds a wheel.

The wheel stays ``py3-none-any``: it works everywhere, because the libraries are optional.
"""

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SCRIPT = Path(__file__).with_name("build.py")


class KernelsHook(BuildHookInterface):
    """Add the libraries that compile. A failure is only a warning."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._scratch = tempfile.TemporaryDirectory(prefix="gradsharding-kernels-")
        # An editable installation loads the library from the checkout.
        output = [] if version == "editable" else ["--output", self._scratch.name]
        for architecture in ("x86_64", "aarch64"):
            command = [sys.executable, str(SCRIPT), "--arch", architecture, *output]
            if subprocess.run(command, check=False).returncode != 0:
                self.app.display_warning(
                    f"The kernels for {architecture} were not built. Reducers on that "
                    "architecture will compute the same results with numpy, more slowly."
                )
        for library in Path(self._scratch.name).glob("*.so"):
            name = f"gradsharding_reducer/kernels/{library.name}"
            build_data["force_include"][str(library)] = name

    def finalize(self, *_: Any) -> None:
        self._scratch.cleanup()
