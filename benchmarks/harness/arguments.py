"""Argument parsing shared by the benchmark scripts."""

import os
from argparse import ArgumentParser, ArgumentTypeError, RawDescriptionHelpFormatter
from pathlib import Path


def parser_for(description: str | None) -> ArgumentParser:
    """Return a parser whose help keeps the line breaks of ``description``."""
    return ArgumentParser(description=description, formatter_class=RawDescriptionHelpFormatter)


def positive(text: str) -> int:
    """Parse a positive integer."""
    if not text.isdecimal() or not int(text):
        raise ArgumentTypeError(f"expected a positive integer, got {text}")
    return int(text)


def writable_directory(text: str) -> str:
    """Validate the path of a directory for the store's data."""
    if not Path(text).is_dir() or not os.access(text, os.W_OK):
        raise ArgumentTypeError(f"{text} is not a writable directory: create it or choose another")
    return text


def writable_file(text: str) -> Path:
    """Validate the path of a result file."""
    file = Path(text)
    if file.is_dir() or not file.parent.is_dir() or not os.access(file.parent, os.W_OK):
        raise ArgumentTypeError(f"expected a file in a writable directory, got {text}")
    return file
