"""Local reducers share a disk whose free space changes."""

import asyncio
from math import inf
from pathlib import Path

import pytest

from gradsharding._coordinator.platforms.local.disk_slots import DiskSlots, free_bytes

FOLDER = Path("scratch")


@pytest.mark.parametrize(("free_later", "has_room"), [(120, True), (119, False), (59, False)])
def test_second_function_needs_room_beside_what_others_have_written(free_later, has_room):
    free = [130]
    slots = DiskSlots(lambda _folder: free[0])

    async def run():
        async with slots.reserve(FOLDER, 60):
            free[0] = free_later  # the first function may not have written anything yet
            return slots.has_room(FOLDER, 60)

    assert asyncio.run(run()) is has_room


def test_failure_frees_the_space_and_a_repair_is_noticed():
    free = [91]
    slots = DiskSlots(lambda _folder: free[0])

    async def run():
        with pytest.raises(InterruptedError):
            async with slots.reserve(FOLDER, 59):
                raise InterruptedError
        free[0] = 200
        async with slots.reserve(FOLDER, 59):
            return slots.has_room(FOLDER, 59)

    assert asyncio.run(run())


def test_missing_folder_limits_nothing(tmp_path):
    assert free_bytes(tmp_path / "missing") == inf
