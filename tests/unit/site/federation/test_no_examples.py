"""Which updates make a site sit out, and what its notice looks like."""

import numpy as np
import pytest

from gradsharding._shared.documents.sit_out import NOTICE_BYTES, is_notice, notice_for
from gradsharding._site.federation.no_examples import has_no_examples
from gradsharding.errors import UpdateError
from gradsharding.formats import safetensors
from gradsharding.numpy import save_update


@pytest.mark.parametrize("count", [0, 0.0, np.int64(0), 1])
def test_count_is_read_from_the_argument_or_the_file(tmp_path, count):
    file = save_update(np.ones(2), tmp_path / "update.safetensors", num_examples=count)
    assert has_no_examples(file, None) == (count == 0)
    assert has_no_examples({}, count) == (count == 0)


@pytest.mark.parametrize("count", [None, -1, 0.5, float("nan"), "0", np.zeros(2)])
def test_invalid_count_is_left_for_the_upload_to_reject(count):
    assert not has_no_examples({}, count)


def test_notice_is_not_a_valid_update():
    notice = notice_for("attempt")
    assert is_notice(notice)
    assert not is_notice(bytes(NOTICE_BYTES))
    with pytest.raises(UpdateError, match="tensor"):
        safetensors.parse(notice, len(notice))
