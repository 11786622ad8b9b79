"""Upload an encoded checkpoint to a real store."""

import numpy as np
import pytest
from support.encoded_updates import (
    DELTAS,
    encoded_checkpoint,
)

from gradsharding.client import load, upload
from gradsharding.errors import UpdateError


def test_upload_validates_each_file_of_a_checkpoint(embedded, tmp_path):
    groups, seen = ({"a": np.ones(300)}, {"b": np.ones((2, 256), "f4")}), []

    def check(header):
        seen.extend(tensor[:3] for tensor in header.tensors)
        raise UpdateError("checked")

    _, store = embedded
    for metadata, keyword in (({}, "not Deltas"), (DELTAS, "checked")):
        for name, data in encoded_checkpoint(groups, {"a": "int8", "b": "int4"}, metadata).items():
            (tmp_path / name).write_bytes(data)
        with pytest.raises(UpdateError, match=keyword):
            upload(tmp_path, store, "updates/a", num_examples=1, check=check)
    assert seen == [("a", "F64", (300,)), ("b", "F32", (2, 256))]
    assert all(np.allclose(one, 1) for one in load(tmp_path).values())
