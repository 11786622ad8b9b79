"""Tasks of masked updates that a reducer must reject rather than misread."""

import json

import pytest
from support.reducer.masked import STATISTIC, MaskedCase
from support.reducer.object_server import ObjectServer
from support.reducer.stepped import Case, Tensor

from gradsharding_reducer.task import ContractError, ReduceTask

MODEL = [Tensor("F32", 4), Tensor("F32", 4), Tensor("F32", 2, None, STATISTIC), Tensor("U8", 8)]
REMOVED = object()


@pytest.fixture
def server():
    with ObjectServer() as running:
        yield running


@pytest.mark.parametrize(
    ("path", "value", "field"),
    [
        ("unmasking", None, "unmasking must be"),
        ("unmasking", REMOVED, "encodings[0].spans"),
        ("unmasking.extra", 1, "unmasking.extra"),
        ("unmasking.range", 0, "unmasking.range"),
        ("unmasking.range", float("inf"), "unmasking.range"),
        ("unmasking.total_weight", 5, "unmasking.total_weight"),
        ("unmasking.streams", REMOVED, "unmasking.streams"),
        ("unmasking.streams.1.sign", 0, "streams[1].sign"),
        ("unmasking.streams.1.sign", 2, "streams[1].sign"),
        ("unmasking.streams.1.key", "5ec2e7" * 10, "streams[1].key"),
        ("unmasking.streams.1.key", "5ec2e7zz" * 8, "streams[1].key"),
        ("unmasking.streams.1", "5ec2e700" * 8, "streams[1] must be"),
        ("unmasking.tensors.0", [-1, 0, 16], "unmasking.tensors[0]"),
        ("unmasking.tensors.0", [0, 0, 20], "unmasking.tensors must be sorted"),
        ("unmasking.tensors.0", [0, 4, 16], "unmasking.tensors must cover"),
        ("unmasking.tensors", [], "unmasking.tensors must cover"),
        ("unmasking.tensors", [[0, 0, 40], [1, 40, 48]], "unmasking.tensors: the one at 0"),
        ("unmasking.tensors", [[0, 0, 2], [1, 2, 32], [2, 32, 40], [3, 40, 48]], "the one at 2"),
        ("encodings.0.spans.0.3", "F32", "encodings[0].spans"),
        ("encodings.0.spans.2.3", "U32", "encodings[0].spans"),
        ("encodings.0.spans.2.0", "BOOL", "encodings[0].spans"),
        ("sources.1.encoding", REMOVED, "encodings: masked"),
        ("server", REMOVED, "unmasking requires a base"),
        ("treatments", "ccuc", "unmasking excludes"),
        (
            "method",
            {"name": "MultiKrum", "parameters": {"byzantine": 0, "keep": 1}},
            "unmasking: MultiKrum",
        ),
    ],
)
def test_invalid_field_is_named_and_no_key_is_quoted(server, path, value, field):
    task = MaskedCase.random(MODEL).task(server)
    parent = document = json.loads(task.to_json())
    *parents, last = (int(name) if name.isdigit() else name for name in path.split("."))
    for name in parents:
        parent = parent[name]
    if value is REMOVED:
        del parent[last]
    else:
        parent[last] = value
    with pytest.raises(ContractError) as caught:
        ReduceTask.from_json(json.dumps(document))
    assert field in str(caught.value)
    keys = ["5ec2e7", *(stream.key[:8] for stream in task.unmasking.streams)]
    assert not any(key in str(caught.value) for key in keys)


@pytest.mark.parametrize(
    "options", [{"method": "FedMedian"}, {"factors": [0.5] * 3}, {"patches": True}], ids=str
)
def test_masks_exclude_robust_methods_clipping_and_patches(server, options):
    with pytest.raises(ContractError, match=r"^task\.unmasking"):
        MaskedCase.random(MODEL, **options).task(server)


def test_plain_task_has_no_unmasking_field(server):
    assert b"unmasking" not in Case.random(MODEL).task(server).to_json()
