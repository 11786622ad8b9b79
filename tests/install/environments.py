"""Install into a new virtual environment, and run a page's code there."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

from support.doc_pages import ROOT
from support.environment import callers_proxy
from support.tutorials import run_script

# The site chart's Dockerfile mounts the checkout at /src.
_CHECKOUT = re.compile(r"(\.|/src)(?P<extras>(\[.*\])?)")


def uv(*arguments):
    with callers_proxy():
        subprocess.run([Path(sys.executable).with_name("uv"), *arguments], check=True)


def block(page, containing):
    """Return the first code block of a page that contains this text."""
    blocks = re.findall(r"(?ms)^```\w+\n(.*?)^```", (ROOT / page).read_text())
    matching = [code for code in blocks if containing in code]
    assert matching, f"{page} has no code with {containing!r}"
    return matching[0]


def command(page, containing):
    """Return the first command of a page that contains this text."""
    lines = block(page, containing).replace("\\\n", "").splitlines()
    return next(line for line in lines if containing in line)


class Environment:
    """A virtual environment, in which ``wheel`` takes the place of the checkout."""

    def __init__(self, folder, wheel=None):
        self.bin = Path(folder, "bin")
        self._wheel = wheel

    def install(self, arguments):
        """Do what ``pip install`` does with these arguments, but with uv and its cache."""
        words = []
        for word in shlex.split(arguments):
            if checkout := _CHECKOUT.fullmatch(word):
                words.append(f"{self._wheel}{checkout['extras']}")
            elif word != "--no-cache-dir":
                words.append(word)
        uv("pip", "install", "--python", self.bin / "python", *words)

    def shell(self, script):
        """Run a script in the current folder, with no other environment on its PATH."""
        variables = os.environ | {"PATH": f"{self.bin}{os.pathsep}{os.defpath}"}
        return run_script(script, Path.cwd(), variables)

    def python(self, code):
        Path("program.py").write_text(code)
        return self.shell("python program.py")
