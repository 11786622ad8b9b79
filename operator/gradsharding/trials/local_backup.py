"""Keep a site's local tensors as they were before a round, so that it can train that round anew.

The files are only ever replaced, never changed, so hard links serve as copies.
"""

import os
import shutil
from pathlib import Path

from gradsharding.joining.local_folder import LOCAL
from gradsharding.model_files.filesystem import remove_path

_BACKUP = f"{LOCAL}-before"


def back_up_local_tensors(site: Path, number: int) -> None:
    """Call this before each training. Only the first attempt at a round makes a backup."""
    backup = site / f"{_BACKUP}-{number}"
    if backup.exists():
        return
    for earlier in list(site.glob(f"{_BACKUP}-*")):
        remove_path(earlier)
    partial = site / f"{_BACKUP}-partial"
    partial.mkdir()
    if (site / LOCAL).exists():
        shutil.copytree(site / LOCAL, partial, copy_function=_link, dirs_exist_ok=True)
    partial.rename(backup)


def restore_local_tensors(site: Path, number: int) -> None:
    """Undo what a site has learned in this round, if it has trained in it."""
    backup = site / f"{_BACKUP}-{number}"
    if backup.exists():
        remove_path(site / LOCAL)
        shutil.copytree(backup, site / LOCAL, copy_function=_link)


def _link(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # FAT and some network file systems have no hard links
        shutil.copyfile(source, target)
