"""Read a model's header from a real store."""

from dataclasses import replace

import numpy as np
import safetensors.numpy

from gradsharding._site.federation.model_check import read_model_header
from gradsharding.api.pointer import Model

B = np.ones(2, np.float32)


def test_long_model_header_is_read_with_credentials(embedded):
    stored, store = embedded
    key, tensors = "long-header.safetensors", {f"layer.{n}.weight": B for n in range(2000)}
    stored.put(key, safetensors.numpy.save(tensors))
    info = stored.stat(key)
    model = Model(stored.name, key, info.etag, info.size)
    assert {tensor.name for tensor in read_model_header(store, model).tensors} == tensors.keys()
    assert read_model_header(store, replace(model, etag="0" * 32)) is None
