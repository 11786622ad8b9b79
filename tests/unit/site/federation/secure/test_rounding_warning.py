"""A site learns when fixed point loses its steps."""

import numpy as np
import pytest
from support.secure_kit import make_roster
from support.secure_sites import BASE

from gradsharding._shared.secure.phases import Phase
from gradsharding.errors import ModelWarning


def test_small_site_is_warned_that_its_steps_vanish(board):
    board.roster = make_roster("abcd", weights={"a": 2_000_000, "b": 100, "c": 100, "d": 100})
    board.start(1)
    for name in "bcd":
        board.fetch(name)
    for name in "bc":
        board.upload(name, BASE)
    upload = board.upload("d", {"w": BASE["w"] + np.float32(5e-5)})
    board.run("bcd", until=Phase.SHARES)
    with pytest.warns(ModelWarning, match=r"spec\.secureAggregation\.range"):
        board.run("bcd")
    assert not board.mean().any()
    assert [warning.code for warning in upload.result(30).warnings] == ["CoarseRounding"]
    assert board.uploads["b"].result(30).warnings == ()
