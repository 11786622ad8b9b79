"""Types of the options that several benchmarks have: a wrong one is told before anything is measured."""

from __future__ import annotations

import os
from argparse import ArgumentTypeError
from pathlib import Path


def positive(text: str) -> int:
    """A count or a size."""
    if not text.isdecimal() or not int(text):
        raise ArgumentTypeError(f"{text} is no whole number from 1 on")
    return int(text)


def writable_folder(text: str) -> str:
    """Where a store can keep its data."""
    if not Path(text).is_dir() or not os.access(text, os.W_OK):
        raise ArgumentTypeError(
            f"{text} is no folder that can be written to: make it, or name another"
        )
    return text
