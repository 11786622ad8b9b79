"""Parts and ranges grow with the file, unless the caller chooses a size."""

import pytest

from gradsharding._coordinator.members.update_urls import part_layout
from gradsharding._shared.transfer_sizes import MAX_PARTS, PORTABLE_PARTS, part_size, range_size

MIB = 1 << 20


@pytest.mark.parametrize(
    ("size", "part", "span"),
    [(0, 16, 8), (64, 16, 8), (512, 16, 16), (3338, 64, 112), (100_000, 100, 256)],
)
def test_default_sizes_in_mib(size, part, span):
    assert (part_size(size * MIB), range_size(size * MIB)) == (part * MIB, span * MIB)


def test_callers_size_stays_even_if_it_equals_the_default():
    assert part_size(5 << 30, 16 * MIB) == 16 * MIB
    assert range_size(5 << 30, 8 * MIB) == 8 * MIB


@pytest.mark.parametrize("gib", [9, 251, 700, 5000])
def test_default_uploads_stay_within_portable_parts(gib):
    size = gib << 30
    assert part_size(size) * PORTABLE_PARTS >= size
    assert part_layout(size)[1] <= PORTABLE_PARTS


@pytest.mark.parametrize("model", [2, 45, 700, 3338, 14_000])
@pytest.mark.parametrize("limit", [5, 16, 95])
def test_issued_parts_hold_sites_to_the_limit(model, limit):
    up_to = 4 * model * MIB
    part, count = part_layout(up_to, limit * MIB)
    assert part <= limit * MIB
    assert count <= MAX_PARTS
    assert part * count >= 2 * model * MIB


def test_largest_object_stays_within_the_number_of_parts():
    assert MAX_PARTS * min(part_size(5 << 40), part_size(5 << 40, 5 * MIB)) >= 5 << 40
