"""An ``.npy`` file in Fortran order or big-endian, as scikit-learn's ``coef_`` can be."""

import numpy as np
import pytest

from gradsharding._site.transport.sources.conversion import converted
from gradsharding.errors import UpdateError

VALUES = np.arange(24.0).reshape(4, 6)


@pytest.fixture(params=[("F", "<f8"), ("C", ">f8"), ("F", ">f8")])
def coef(request, tmp_path):
    order, dtype = request.param
    np.save(tmp_path / "coef.npy", np.asarray(VALUES, dtype, order))
    return tmp_path / "coef.npy"


def test_conversion_gives_the_file_of_an_ordinary_array(coef, tmp_path):
    np.save(tmp_path / "plain.npy", VALUES)
    with converted(coef, None) as (path, _):
        assert path.read_bytes() == (tmp_path / "plain.npy").read_bytes()


def test_truncated_file_is_refused(coef):
    coef.write_bytes(coef.read_bytes()[:-8])
    with pytest.raises(UpdateError, match=r"coef\.npy"), converted(coef, None):
        pass
