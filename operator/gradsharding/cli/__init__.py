"""The command-line interface. The entry point, ``main``, needs only the standard library.

Start at ``app.py``, which registers ``commands/``. They call ``_tools/``, and render with
``ui/`` and ``reports/``.
"""

from __future__ import annotations

import atexit
import gc
import json
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding.cli.wiring import Wiring

EXTRAS = {
    **dict.fromkeys(("typer", "rich", "urllib3", "safetensors", "cryptography"), "cli"),
    **dict.fromkeys(("minio", "yaml", "jinja2"), "operator"),
    **dict.fromkeys(("boto3", "botocore", "packaging"), "lambda"),
    **dict.fromkeys(("sklearn", "scipy", "joblib", "threadpoolctl", "matplotlib"), "demo"),
    "cloudpickle": "demo",
    "dp_accounting": "privacy",
    "tensorboard": "tensorboard",
    "mlflow": "mlflow",
}
"""The extra that provides each optional package. Every extra includes cryptography."""


def main(arguments: Sequence[str] | None = None, wiring: Wiring | None = None) -> int:
    """Run one command.

    Args:
        arguments: The command line without the program name. Defaults to ``sys.argv[1:]``.
        wiring: Replacements for the store, platform and timing, mainly for tests.

    Returns:
        The exit status: 0 for success, 1 for an internal error, 2 for invalid input, 3 for a
        failed round, 4 for a store error, 5 for a removed member and 130 after an interrupt. Errors
        are printed to stderr instead of being raised.
    """
    is_program = arguments is None
    arguments = list(sys.argv[1:] if arguments is None else arguments)
    try:
        if is_program:
            _load_without_collections()
        from gradsharding.cli.app import execute

        return execute(arguments, wiring)
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package not in EXTRAS:
            raise
        install = f"pip install '.[{EXTRAS[package]}]'"
        message = f"the package {package} is not installed: run {install} in the checkout"
        if "--json" in arguments:
            result = {"succeeded": False, "reason": "InvalidUsage", "message": message}
            sys.stdout.write(json.dumps(result) + "\n")
        sys.stderr.write(f"error: {message}\n")
        return 2


def _load_without_collections() -> None:
    """Import the commands, and keep the garbage collector from scanning what never becomes garbage.

    Collections during the imports and at exit would take a fifth of a short command's time.
    """
    gc.disable()
    try:
        import gradsharding.cli.app  # noqa: F401
    finally:
        gc.freeze()
        gc.enable()
    atexit.register(gc.freeze)
