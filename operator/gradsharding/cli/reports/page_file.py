"""Write an HTML report to the file that ``--html`` names."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

import typer

_START = b"""<!doctype html><html lang="en"><meta charset="utf-8">\
<meta name="viewport" content="width=device-width">\
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'"""
"""The start of every report, without the line breaks."""


def check_page(file: Path | None) -> None:
    """Refuse a file that holds anything but an earlier report."""
    with suppress(OSError):  # writing the page reports it
        if file is None or not file.is_file():
            return
        with file.open("rb") as opened:
            start = b"".join(opened.read(2 * len(_START)).splitlines())
        if start and not start.startswith(_START):
            raise typer.BadParameter(
                f"--html {file} exists, and is not a report. Specify another file, or delete it."
            )


def write_page(file: Path, text: str) -> None:
    """Replace ``file`` atomically, so that a browser never loads half a page."""
    # JSON can escape an unpaired surrogate, which UTF-8 cannot encode.
    body = text.encode(errors="backslashreplace")
    try:
        if file.exists() and not file.is_file():  # such as /dev/stdout, which must not be replaced
            file.write_bytes(body)
        else:
            _replace(Path(os.path.realpath(file)), body)
    except OSError as error:
        raise typer.BadParameter(f"--html {file} cannot be written: {error.strerror}") from None


def _replace(file: Path, body: bytes) -> None:
    partial = file.with_name(f".report-{os.getpid()}.partial")
    try:
        partial.write_bytes(body)
        with suppress(FileNotFoundError):
            shutil.copymode(file, partial)
        partial.replace(file)
    finally:
        partial.unlink(missing_ok=True)
