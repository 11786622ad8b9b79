"""Upload a converted ``.npz`` archive to a real store."""

import tempfile
import uuid
from datetime import timedelta

import numpy as np
import pytest
import safetensors.numpy

from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import UrlAccess, upload


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    """Check that every test leaves no temporary file."""
    folder = tmp_path / "scratch"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    yield
    assert list(folder.iterdir()) == []


@pytest.mark.parametrize("has_credentials", [True, False])
def test_converted_upload_resumes_and_is_idempotent(embedded, tmp_path, has_credentials):
    bucket, store = embedded
    prefix, values = f"{uuid.uuid4().hex}/", np.arange(5 << 20, dtype=np.float32)
    if not has_credentials:
        request = UrlRequest([(None, store.bucket, prefix)], [], up_to=32 << 20)
        store = UrlAccess(Issuer(store, timedelta(hours=1)).issue("a", request), store.bucket)
    np.savez(tmp_path / "a.npz", w=values)

    def send(**options):
        key = f"{prefix}a.npz"
        return upload(tmp_path / "a.npz", store, key, num_examples=3, parallel=1, **options)

    def interrupt(*_):
        raise InterruptedError

    with pytest.raises(InterruptedError):
        send(progress=interrupt)
    done = send()
    assert (done.key, done.bytes_sent < done.bytes) == (f"{prefix}a.safetensors", True)
    assert np.array_equal(safetensors.numpy.load(bucket.get(done.key))["w"], values)
    assert send().bytes_sent == 0
