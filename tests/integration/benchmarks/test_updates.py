"""Check the workloads: their layouts, their update formats and the reference mean."""

import io
from types import SimpleNamespace

import ml_dtypes
import numpy as np
import pytest
import safetensors.numpy
from baselines.streaming import round_to_bf16
from harness import layouts, updates
from harness.updates import PERIOD, Workload, put
from support.scripted_server import Reply, serving

from gradsharding._shared.store import Completion


def test_layouts_match_paper_parameter_counts():
    resnet, vgg = layouts.resnet18(), layouts.vgg16()
    assert (resnet.elements, len(resnet.tensors)) == (11_181_642, 62)
    assert (vgg.elements, len(vgg.tensors)) == (134_301_514, 32)
    gpt2, synthetic = layouts.gpt2_large(), layouts.five_gigabytes()
    assert (gpt2.elements, len(gpt2.tensors), gpt2.mebibytes) == (774_030_080, 436, 2953)
    assert (synthetic.elements, synthetic.mebibytes) == (1_342_177_280, 5120)
    assert dict(vgg.tensors)["features.28.weight"] == (512, 512, 3, 3)
    assert dict(resnet.tensors)["layer2.0.downsample.0.weight"] == (128, 64, 1, 1)


def test_all_formats_hold_the_same_values():
    work = updates.Workload(layouts.small(), 3)
    values = work.model(1)
    update = updates.safetensors_header(work.layout, 137) + values.tobytes()
    loaded = safetensors.numpy.load(update)
    assert [(name, loaded[name].shape) for name, _ in work.layout.tensors] == list(
        work.layout.tensors
    )
    assert np.array_equal(updates.read_flat([update]), values)
    pieces = [
        updates.npy_header(end - start) + values[start:end].tobytes() for start, end in work.cuts(4)
    ]
    assert all(np.load(io.BytesIO(piece)).dtype == np.float32 for piece in pieces)
    assert np.array_equal(updates.read_flat(pieces), values)


def test_error_is_relative_to_weighted_mean():
    work = updates.Workload(layouts.small(), 6)
    stacked = np.stack([work.model(c % 4) for c in range(6)]).astype(np.float64)
    exact = np.average(stacked, axis=0, weights=work.weights)
    mean = exact.astype(np.float32)
    assert work.error([mean]) < 1e-7
    mean[7] += np.float32(0.5)
    assert work.error([mean[:9], mean[9:]]) == pytest.approx(0.5, rel=1e-4)
    with pytest.raises(ValueError, match="elements"):
        work.error([mean[1:]])


def test_error_reports_nan():
    work = Workload(layouts.small(), 2)
    mean = work.exact(0, work.layout.elements).astype(np.float32)
    mean[3] = np.nan
    assert np.isnan(work.error([mean[:9], mean[9:]]))


def test_server_rounds_to_bf16_like_ml_dtypes():
    ties = np.array([0x3F808000, 0x3F818000, 0xBF808000], np.uint32).view(np.float32)
    values = np.concatenate([ties, Workload(layouts.small(), 1).model(0)])
    expected = values.astype(ml_dtypes.bfloat16).view(np.uint16)
    assert np.array_equal(round_to_bf16(values), expected)


def test_values_do_not_depend_on_chunking():
    work = Workload(layouts.small(2 * PERIOD + 500), 2)
    values = work.model(1)
    assert values.size == work.layout.elements
    for start, end in ((0, 10), (PERIOD - 5, PERIOD + 5), (PERIOD, 2 * PERIOD), (5, values.size)):
        assert np.array_equal(work.values(1, start, end), values[start:end])
    assert np.array_equal(np.concatenate(list(work.parts(1, 3))), values[3:])
    exact = np.average([work.model(0), values], axis=0, weights=work.weights)
    pieces = np.split(exact.astype(np.float32), [1, 1_500_000])
    assert work.error(pieces) < 1e-7
    with pytest.raises(ValueError, match="elements"):
        work.error([*pieces, pieces[0]])


def test_error_detects_swapped_parts():
    work = Workload(layouts.small(9 << 20), 2)
    mean = work.exact(0, work.layout.elements).astype(np.float32)
    first, second, rest = np.split(mean, [4 << 20, 8 << 20])
    assert work.error([second, first, rest]) > 0.1


def test_upload_retries_while_store_reports_full_disk():
    replies = iter([Reply(500), Reply(200, headers={"ETag": "e"})])
    with serving(lambda _: next(replies)) as (endpoint, requests):
        bucket = SimpleNamespace(
            create_upload=str,
            presign_part=lambda *_: endpoint,
            complete_upload=lambda *_: Completion.COMPLETED,
        )
        put(bucket, "key", b"header", [np.zeros(1, np.float32)])
    assert [request.body for request in requests] == [b"header" + bytes(4)] * 2
