"""Small rounds whose parts are planned for temporary files."""

from dataclasses import replace

from support.inline_platform import InlinePlatform

from gradsharding._coordinator.planning.sizing.memory import MIB, Sizing
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.base import DiskFailed

IN_FILES = Tuning(sizing=Sizing(200 * MIB, 65536, 2, has_parts_in_files=True))
"""Parts of this size would not fit in 128 MiB. A small model still needs only 1 MiB of disk."""


def with_files(function, disk_mib=600):
    return replace(function, disk_mib=disk_mib, memory_mib_without_files=720)


def in_files(task):
    return replace(task, tuning=replace(task.tuning, has_parts_in_files=True))


class Disk:
    """Makes platforms whose disk is full until a test clears ``is_full``."""

    def __init__(self):
        self.is_full = True
        self.checked = []
        self.prepared = []

    def platform(self, origin):
        disk = self

        def script(task, _number):
            if task.tuning.has_parts_in_files and disk.is_full:
                raise DiskFailed("no space left")

        class Recording(InlinePlatform):
            async def check_usable(self, function):
                disk.checked.append(function)

            async def prepare(self, function):
                disk.prepared.append(function)

        return Recording(origin, script)
