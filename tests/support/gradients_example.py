"""The files and the README of ``examples/gradients``."""

import re

from support.tutorials import ROOT

PAGE = "examples/gradients/README.md"
_FILES = ("task.py", "upload.py", "check.py", "round.yaml")


def copy_example(folder, changes=()):
    """Copy the example's files, and replace each ``(old, new)`` of ``changes`` in them."""
    for name in _FILES:
        text = (ROOT / PAGE).with_name(name).read_text()
        (folder / name).write_text(_edited(text, changes))


def readme_block(language, changes=()):
    """Return the README's only block in this language."""
    (block,) = re.findall(rf"(?ms)^```{language}\n(.*?)^```", (ROOT / PAGE).read_text())
    return _edited(block, changes)


def _edited(text, changes):
    for old, new in changes:
        text = text.replace(old, new)
    return text
