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
_SHARED_STEPS = {
    "[Start a local store](../quickstart.md#start-a-store)": ("quickstart.md", "Start a store"),
    "[Save the toy model and trainer](join.md#a-toy-trainer)": ("guides/join.md", "A toy trainer"),
}


def _with_shared_steps(text):
    """Replace each link to a shared step with its section, as a reader would follow it."""
    for link, (page, heading) in _SHARED_STEPS.items():
        source = (ROOT / "docs" / page).read_text()
        section = source.split(f"# {heading}\n")[1].split("\n## ")[0]
        text = text.replace(link, section)
    return text


def script_of(page, start=""):
    """Join every block from the heading ``start`` on but the installation."""
    text = (ROOT / page).read_text()
    text = _with_shared_steps(text[text.index(start) :])
    blocks = re.findall(r"(?<!<!-- install -->\n)^```sh\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    return "".join(blocks)


def run_page(page, folder, start=""):
    """Run a page's commands in the tests' own environment, and return the output."""
    with callers_proxy():  # some pages download a model or a data set
        environment = without_aws()
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    return run_script(script_of(page, start), folder, environment)


def run_script(script, folder, environment):
    """Run shell commands, stop what they leave running, and return the output."""
    log = folder / "log"
    with log.open("w") as output:
        shell = subprocess.Popen(
            ["bash", "-ec", f"{script}\nwait\n"],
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
