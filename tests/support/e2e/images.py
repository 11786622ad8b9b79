"""Build test images from this checkout, for a cluster that has no Docker.

The tool is called as ``TOOL python-image NAME:TAG (--module MODULE | --entrypoint COMMAND)
PIP_ARGUMENT...`` and must make dev.local/NAME:TAG known to the nodes.
"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[3]
BALLAST = ROOT / "tests/e2e/ballast"
CUSTOM_METHOD = ROOT / "tests/e2e/custom_method"
HATCHLING = Path(sys.executable).parent / "hatchling"
REDUCER = ("--module", "gradsharding_reducer.entrypoints.http_server")
OPERATOR = ("--entrypoint", "python3 -m gradsharding")


def build_images(tool, tag):
    """Build the images, and return their references by the variables that the tests read."""
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder)

        def build(name, lock, entry_point, *wheels):
            constraints = scratch / "constraints.txt"
            constraints.write_text(pins(ROOT / f"requirements/{lock}.lock"))
            command = [tool, "python-image", f"{name}:{tag}", *entry_point, *wheels]
            arguments = list(map(str, [*command, "-c", constraints]))
            subprocess.run(arguments, check=True, stdout=sys.stderr)
            return f"dev.local/{name}:{tag}"

        product = wheel(ROOT, scratch / "product")
        with_extras = f"{product}[operator,lambda]"
        ballast = wheel(BALLAST, scratch / "ballast")
        method = wheel(CUSTOM_METHOD, scratch / "method")
        # An unused method file changes nothing, so one build serves as two images.
        reducer = build("reducer", "reducer", REDUCER, product, method)
        return {
            "E2E_OPERATOR_IMAGE": build("operator", "operator", OPERATOR, with_extras),
            "E2E_REDUCER_IMAGE": reducer,
            "E2E_CUSTOM_IMAGE": reducer,
            "E2E_OOM_IMAGE": build("reducer-oom", "reducer", REDUCER, product, ballast),
        }


def wheel(project, folder):
    """Build the wheel of a project folder."""
    folder.mkdir()
    command = [HATCHLING, "build", "-t", "wheel", "-d", folder]
    subprocess.run(command, cwd=project, check=True, stdout=sys.stderr)
    return next(folder.glob("*.whl"))


def pins(lock):
    """Convert a lock file to constraints, without hashes because the local wheel has none."""
    return "\n".join(re.findall(r"^([a-z0-9._-]+==[^\\\n]*)", lock.read_text(), re.MULTILINE))
