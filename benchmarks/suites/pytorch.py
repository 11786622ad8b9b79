"""Find PyTorch. Its environment lacks our dependencies, so this Python borrows its packages."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

from harness.backend import ROOT

if TYPE_CHECKING:
    from pathlib import Path


def torch_command(*arguments: str | Path) -> list[str | Path]:
    """Return the command of a Python that has both GradsSharding and PyTorch."""
    (packages,) = (ROOT / ".venv-torch").glob("lib/*/site-packages")
    path = os.pathsep.join(filter(None, (str(packages), os.environ.get("PYTHONPATH"))))
    return ["env", f"PYTHONPATH={path}", sys.executable, *arguments]
