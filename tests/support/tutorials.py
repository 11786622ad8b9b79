"""Run the commands of a documentation page."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from support.environment import callers_proxy, without_aws

ROOT = Path(__file__).resolve().parents[2]
_STORE_LINK = "[Start a local store](../quickstart.md#start-a-store)"


def _with_store_commands(text):
    """Replace the link to the quickstart's store with that section, as a reader would follow it."""
    quickstart = (ROOT / "docs/quickstart.md").read_text()
    section = quickstart.split("## Start a store\n")[1].split("\n## ")[0]
    return text.replace(_STORE_LINK, section)


def run_page(page, folder, start=""):
    """Run every block from the heading ``start`` on but the installation, and return the output."""
    text = (ROOT / page).read_text()
    text = _with_store_commands(text[text.index(start) :])
    blocks = re.findall(r"(?<!<!-- install -->\n)^```sh\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    with callers_proxy():  # some pages download a model or a data set
        environment = without_aws()
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    log = folder / "log"
    with log.open("w") as output:
        shell = subprocess.Popen(
            ["bash", "-ec", "".join(blocks) + "wait\n"],
            cwd=folder,
            env=environment,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        assert shell.wait() == 0, log.read_text()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGTERM)
        shell.wait()
    return log.read_text()
