"""``verify`` starts no more threads than its container has memory for."""

import pytest

from gradsharding._tools.verification.workers import default_threads


@pytest.mark.parametrize(("limit_mib", "threads"), [(64, 1), (128, 1), (256, 2)])
def test_memory_limit_lowers_the_threads(tmp_path, limit_mib, threads):
    (tmp_path / "memory.max").write_text(f"{limit_mib << 20}\n")
    assert default_threads([tmp_path / "missing", tmp_path / "memory.max"]) == threads


@pytest.mark.parametrize("text", ["max\n", "9223372036854771712\n"])
def test_unlimited_container_uses_every_core(tmp_path, text):
    (tmp_path / "memory.max").write_text(text)
    assert default_threads([tmp_path / "memory.max"]) == default_threads([]) > 1
