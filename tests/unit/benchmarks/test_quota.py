"""The cgroups that give functions their share of a processor."""

import os
import sys

import pytest


@pytest.mark.skipif(sys.platform != "linux", reason="cgroups are Linux's")
def test_a_function_that_is_just_joining_its_cgroup_keeps_it(tmp_path):
    from quota import sweep

    joining, ended = (tmp_path / f"gradsharding-bench-{pid}" for pid in (os.getpid(), 1 << 30))
    joining.mkdir()
    ended.mkdir()
    sweep(tmp_path)
    assert list(tmp_path.iterdir()) == [joining]
