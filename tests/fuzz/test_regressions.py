"""Inputs that the fuzzer found, and their related cases."""

import json
import time

import pytest
from compatibility.replay_store import element
from fuzz import seeds
from support.update_files import safetensors_file, update

from gradsharding._shared.documents.urls import UrlSet
from gradsharding._shared.store.wire import xml
from gradsharding.api.pointer import Pointer
from gradsharding.errors import ResourceError, UpdateError
from gradsharding.formats import safetensors
from gradsharding.formats.checkpoint import parse_index
from gradsharding_reducer.task import ContractError, ReduceResult, ReduceTask

PIECE = "-00001-of-00002.safetensors"


def changed(body, path, value):
    """Replace the value at a dotted path of a JSON document."""
    document = node = json.loads(body)
    *parents, last = (int(key) if key.isdecimal() else key for key in path.split("."))
    for key in parents:
        node = node[key]
    node[last] = value
    return json.dumps(document).encode()


def short(value):
    return ascii(value)[:30]


def parse_file(file):
    return safetensors.parse(file, len(file))


@pytest.mark.parametrize("shape", [[0, 2**61], [2**61, 0], [2**40, 0, 2**40]])
def test_empty_tensor_with_overflowing_shape_is_rejected(shape):
    with pytest.raises(UpdateError, match=r"'empty'.*too large"):
        parse_file(update(w=("F32", 4, [1]), empty=("F32", 4, shape)))


def test_empty_tensor_with_largest_shape_is_accepted():
    header = parse_file(update(empty=("F32", 4, [0, 2**61 - 1]), w=("F32", 4, [1])))
    assert header.tensors[0] == ("empty", "F32", (0, 2**61 - 1), 0, 0)


def test_huge_offset_is_not_shown():
    tensor = {"dtype": "U8", "shape": [1], "data_offsets": [10**4000, 10**4000 + 1]}
    with pytest.raises(UpdateError, match=r"gap.*'w'") as raised:
        parse_file(safetensors_file({"w": tensor}, b"\0"))
    assert len(str(raised.value)) < 200


@pytest.mark.parametrize("stem", ["\0", "\ud800", "a" * 229, "é" * 115], ids=short)
def test_index_rejects_unusable_file_name(stem):
    with pytest.raises(UpdateError, match=r"'w'.*invalid file name"):
        parse_index(json.dumps({"weight_map": {"w": stem + PIECE}}).encode())


def test_index_accepts_longest_file_name():
    name = "é" * 114 + PIECE
    assert len(name.encode()) == 255
    assert parse_index(json.dumps({"weight_map": {"w": name}}).encode()).tensors == {name: {"w"}}


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_xml_rejects_doctype_in_utf16_without_byte_order_mark(encoding):
    body = '<!DOCTYPE a [<!ENTITY e "Expanded">]><Error><Code>&e;</Code></Error>'.encode(encoding)
    with pytest.raises(xml.MalformedResponse):
        xml.parse(body)
    assert xml.error_code(body) == ""


def listed(**changes):
    fields = {"Key": "k", "Size": 1, "ETag": '"e"', "LastModified": "2026-01-01T00:00:00Z"}
    body = element("ListBucketResult", element("Contents", **fields | changes))
    return xml.objects_page(body.encode()).entries[0]


@pytest.mark.parametrize(
    "changes",
    [
        {"LastModified": "0001-01-01T00:00:00+01:00"},
        {"LastModified": "9999-12-31T23:59:59-01:00"},
        {"ETag": "a\nb"},
        {"ETag": "٣"},
    ],
    ids=short,
)
def test_listing_rejects_unusable_field(changes):
    with pytest.raises(xml.MalformedResponse):
        listed(**changes)


@pytest.fixture
def local_time_is_not_utc():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("local_time_is_not_utc")
@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("0001-01-01T00:00:00Z", "0001-01-01T00:00:00Z"),  # the zero time of Go
        ("2026-01-01T12:00:00.9", "2026-01-01T12:00:00Z"),
        ("2026-01-01T12:00:00+02:00", "2026-01-01T10:00:00Z"),
    ],
)
def test_listing_normalizes_time(given, expected):
    assert listed(LastModified=given).last_modified == expected


@pytest.mark.parametrize(
    ("path", "value", "named"),
    [
        ("a\n\x1b[2J", 1, r"task\.a\\n\\x1b\[2J is not a field"),
        ("a" * 3000, 1, r"task\.a{80} is not a field"),
        ("sources.0.extents.0.3", 2**63 + 1, r"sources\[0\]\.extents\[0\]"),
        ("runs.0.1", 10**4000, r"runs\[0\]"),
    ],
    ids=short,
)
def test_task_error_is_short_and_escaped(path, value, named):
    with pytest.raises(ContractError, match=named):
        ReduceTask.from_json(changed(next(seeds.tasks_and_results()), path, value))


@pytest.mark.parametrize("kind", [ReduceTask, ReduceResult])
def test_text_with_surrogate_gives_contract_error(kind):
    with pytest.raises(ContractError, match="not valid JSON"):
        kind.from_json("\ud800")


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("content", "Gradients"),
        ("round", 2**63),
        ("rounds", 10**400),
        ("model.bytes", 10**400),
        ("prefix", "\ud800/"),
        ("model.key", "\ud800.safetensors"),
        ("model.key", "\0.safetensors"),
        ("model.etag", "a\r\nb"),
        ("model.etag", "٣"),
        ("validation.max_num_examples", 0),
    ],
    ids=short,
)
def test_pointer_rejects_unusable_field(path, value):
    _, body, *_ = seeds.pointers()
    with pytest.raises(ResourceError, match=rf"^here .*\b{path.rpartition('.')[2]} "):
        Pointer.from_json(changed(body, path, value), "here")


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("client", "a\0"),
        ("client", "\ud800"),
        ("client", "."),
        ("expires", 10**400),
        ("model.key", "\0.safetensors"),
        ("updates.0.key", "\ud800"),
        ("reads.0.url", "http://store:port/k?c0ffee"),
        ("reads.0.url", "http://store:65536/k?c0ffee"),
        ("updates.0.put", "http://store/k?c0ffee\r\nHost: other"),
    ],
    ids=short,
)
def test_url_file_rejects_unusable_field(path, value):
    with pytest.raises(ResourceError, match=rf"at {path.rpartition('.')[2]}\b") as raised:
        UrlSet.from_json(changed(next(seeds.url_files()), path, value), "here")
    assert "c0ffee" not in str(raised.value)
