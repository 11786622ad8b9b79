"""The header cache returns the same header or error as parsing each header would."""

import hashlib
import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from support.update_files import with_header

from gradsharding._coordinator.planning.inputs.layout import DROPPED, Selection
from gradsharding._coordinator.rounds.reading import header_worker
from gradsharding._coordinator.rounds.reading.header_worker import parse_in_subprocess
from gradsharding._coordinator.rounds.reading.headers import Headers
from gradsharding.errors import UpdateError
from gradsharding.errors.reason.rejection_code import NO_ROOM
from gradsharding.formats import npy, safetensors

TENSOR = '"w":{"dtype":"F32","shape":[2],"data_offsets":[0,8]}'
OTHER = '"w":{"dtype":"F16","shape":[4],"data_offsets":[0,8]}'


def parsed(parse, text, extra=8):
    """Return the parsed header or the error message, with ``extra`` bytes of data."""
    file = with_header(text)
    try:
        return parse(safetensors, file, len(file) + extra)
    except UpdateError as error:
        return str(error)


def plain(reader, header, object_size):
    return reader.parse(header, object_size)


class Counting:
    def __init__(self):
        self.calls = 0

    def __call__(self, reader, header, object_size):
        self.calls += 1
        return reader.parse(header, object_size)


# Metadata that is valid, malformed or misplaced.
VALUE_TEXTS = [
        "{}", '{"num_examples":"7"}', '{ "a" : "}" , "b":"\\"},{" }', '{"a":"\\\\"}', '{"a":"b",}', '{,}', '{"a":1}', "null",
        '{"a":"b","a":"c"}', '{"a":"\\ud800"}', '{"a":"\x01"}', '{"a":"é"}', '{"a":"b" "c":"d"}', '{"a":{}}', "[]", '"x"', "{",
        '{"__metadata__":"x"}', '{"__metadata__":{"a":"b"}}', '{"a":"\\u12"}', '{"":""}', '{"a":"\\', '{"a"\n:\t"b"}', '{"a":"\0"}',
]  # fmt: skip
VALUES = st.sampled_from(VALUE_TEXTS)
KEYS = st.sampled_from(
    [
        '"__metadata__"',
        '"__metadata__" ',
        '"\\u005f_metadata__"',
        '"x\\"__metadata__"',
        '"__metadata_"',
    ]
)
MEMBERS = st.one_of(
    st.just(TENSOR),
    st.just(OTHER),
    st.just('"e":{"dtype":"F32","shape":[0],"data_offsets":[0,0]}'),
    st.tuples(KEYS, VALUES).map(":".join),
    st.tuples(KEYS, VALUES).map(
        lambda pair: f'"w":{{"dtype":"F32","shape":[2],{pair[0]}:{pair[1]}}}'
    ),
    VALUES.map(lambda value: '",{' + f'"__metadata__":{value}'),
)
TEXTS = st.builds(
    lambda members, open_, between, close: open_ + between.join(members) + close,
    st.lists(MEMBERS, max_size=3),
    st.sampled_from(["{", "{", "{ ", "[", ""]),
    st.sampled_from([",", ",", " , ", ""]),
    st.sampled_from(["}", "}", "}  ", "", "}\0", "}}"]),
)


@given(st.lists(st.tuples(TEXTS, st.sampled_from([8, 8, 8, 0, 7, 9])), max_size=6))
@example(
    [
        ('{"__metadata__":{"a":"1"},' + TENSOR + "}", 8),
        ('{"__metadata__":{"a":1},' + TENSOR + "}", 8),
    ]
)
@example([('{"\\u005f_metadata__":{"a":"1"},' + TENSOR + "}", 8)] * 2)
@example(
    [('{"__metadata__":{"a":"1"},' + TENSOR + "}", 8), ('{"__metadata__":\0,' + TENSOR + "}", 8)]
)
def test_cache_matches_parser(texts):
    headers = Headers(plain)
    for text, extra in texts:
        assert parsed(headers.parse, text, extra) == parsed(plain, text, extra)
        assert parsed(headers.parse, text, extra) == parsed(plain, text, extra)


@pytest.mark.parametrize("value", VALUE_TEXTS)
@pytest.mark.parametrize(
    "around", ['{"__metadata__":%s,' + TENSOR + "}", "{" + TENSOR + ', "__metadata__" : %s }']
)
def test_cached_layout_still_validates_metadata(value, around):
    headers = Headers(plain)
    parsed(headers.parse, around % '{"a":"b"}')
    assert len(headers._known) == 1
    assert parsed(headers.parse, around % value) == parsed(plain, around % value)


STRINGS = st.dictionaries(st.text(max_size=5), st.text(max_size=8), max_size=4)


@given(
    st.lists(STRINGS, min_size=1, max_size=5),
    st.booleans(),
    st.sampled_from([None, 1]),
    st.booleans(),
)
def test_layout_is_parsed_once_for_any_metadata(all_metadata, ascii_only, indent, last):
    parse = Counting()
    headers = Headers(parse)
    found = []
    tensors = json.loads("{" + TENSOR + "}")
    for metadata in all_metadata:
        document = (
            {**tensors, "__metadata__": metadata} if last else {"__metadata__": metadata, **tensors}
        )
        text = json.dumps(document, ensure_ascii=ascii_only, indent=indent)
        found.append(parsed(headers.parse, text))
        assert found[-1] == parsed(plain, text)
        assert found[-1].metadata == metadata
    # Metadata that contains the key itself needs a full parse.
    assert parse.calls == 1 or any("__metadata__" in [*m, *m.values()] for m in all_metadata)
    assert len({id(header.tensors) for header in found}) == 1


@given(st.binary(max_size=60), st.integers(0, 80))
def test_corrupted_header_matches_parser(junk, cut):
    sound = with_header('{"__metadata__":{"a":"1"},' + TENSOR + "}")
    headers = Headers(plain)
    headers.parse(safetensors, sound, len(sound) + 8)
    header = sound[:cut] + junk + sound[cut + len(junk) :]
    for file in (header, header[:cut], sound + junk):
        outcomes = []
        for parse in (headers.parse, plain):
            try:
                outcomes.append(parse(safetensors, file, len(file) + 8))
            except UpdateError as error:
                outcomes.append(str(error))
        assert outcomes[0] == outcomes[1]


def test_truncation_is_detected_without_parsing():
    parse = Counting()
    headers = Headers(parse)
    text = '{"__metadata__":{"n":"%d"},' + TENSOR + "}"
    parsed(headers.parse, text % 1)
    assert parsed(headers.parse, text % 20, 7) == parsed(plain, text % 20, 7)
    assert "truncated" in parsed(plain, text % 20, 7)
    assert parse.calls == 1


def test_unused_tensors_are_evicted():
    headers = Headers(plain)
    one, other = parsed(headers.parse, "{" + TENSOR + "}"), parsed(headers.parse, "{" + OTHER + "}")
    headers.keep_only([other.tensors])
    assert (len(headers._known), len(headers._shared)) == (1, 1)
    assert parsed(headers.parse, "{" + OTHER + "}").tensors is other.tensors
    assert parsed(headers.parse, "{" + TENSOR + "}").tensors is not one.tensors


def test_tensor_limit_bounds_distinct_layouts():
    """Valid layouts are rejected only once the limit is reached."""
    headers = Headers(plain, max_tensors=3)
    kept = [parsed(headers.parse, "{" + TENSOR.replace("w", name) + "}") for name in "abc"]
    refused = parsed(headers.parse, "{" + TENSOR.replace("w", "d") + "}")
    assert refused == NO_ROOM
    assert parsed(headers.parse, "{" + TENSOR.replace("w", "a") + "}").tensors is kept[0].tensors
    headers.keep_only([kept[0].tensors])
    assert parsed(headers.parse, "{" + TENSOR.replace("w", "d") + "}") != NO_ROOM


def test_large_unshared_layout_is_evicted():
    """Otherwise the first client could block all others with a header full of empty tensors."""
    headers = Headers(plain, max_tensors=4)
    four = [TENSOR.replace("w", name) for name in "abcd"]
    four[1:] = [text.replace("[2]", "[0]").replace("[0,8]", "[8,8]") for text in four[1:]]
    large = parsed(headers.parse, "{" + ",".join(four) + "}")
    assert len(large.tensors) == 4
    common = parsed(headers.parse, "{" + TENSOR + "}")
    assert common != NO_ROOM
    assert headers.evicted() == [large.tensors]
    assert headers.evicted() == []
    for _ in range(2):  # it comes again with every listing
        assert parsed(headers.parse, "{" + ",".join(four) + "}") == NO_ROOM
        assert parsed(headers.parse, "{" + TENSOR + "}").tensors is common.tensors


def test_shared_layout_evicts_equally_large_unshared_one():
    headers = Headers(plain, max_tensors=3)
    two = ",".join(TENSOR.replace("w", name) for name in "ab").replace(
        '"b":{"dtype":"F32","shape":[2],"data_offsets":[0,8]}',
        '"b":{"dtype":"F32","shape":[0],"data_offsets":[8,8]}',
    )
    first = parsed(headers.parse, "{" + two + "}")
    other = two.replace('"a"', '"c"')
    assert parsed(headers.parse, "{" + other + "}") == NO_ROOM
    assert len(parsed(headers.parse, "{" + other + "}").tensors) == 2
    assert headers.evicted() == [first.tensors]


def test_invalid_header_is_not_cached():
    headers = Headers(plain)
    for _ in range(3):
        assert "unsupported dtype F4" in parsed(
            headers.parse, "{" + TENSOR.replace("F32", "F4") + "}"
        )
    assert not headers._known


# The parser subprocess


def long_text(tensors=3000, metadata=""):
    rows = {
        f"layer{i}": {"dtype": "U8", "shape": [1], "data_offsets": [i, i + 1]}
        for i in range(tensors)
    }
    return "{" + metadata + json.dumps(rows)[1:]


@pytest.fixture
def worker():
    header_worker.end()  # that of another test in this process
    yield header_worker
    header_worker.end()


@pytest.mark.parametrize(
    "metadata",
    ["", '"__metadata__":{"num_examples":"7","format":"pt"},', '"__metadata__":{"a":1},'],
)
def test_subprocess_matches_parser(worker, metadata):
    text = long_text(metadata=metadata)
    assert len(text) > header_worker.IN_PLACE_BYTES
    for extra in (3000, 2999):
        assert parsed(parse_in_subprocess, text, extra) == parsed(plain, text, extra)
    assert header_worker._process._child.poll() is None


def test_short_headers_start_no_subprocess(worker):
    assert parsed(parse_in_subprocess, "{" + TENSOR + "}") == parsed(plain, "{" + TENSOR + "}")
    with pytest.raises(UpdateError, match=r"\.npy"):
        parse_in_subprocess(npy, b"x" * 100, 100)
    assert header_worker._process._child is None


def test_dead_worker_is_replaced(worker):
    text = long_text()
    parsed(parse_in_subprocess, text, 3000)
    first = header_worker._process._child
    first.kill()
    first.wait()
    assert parsed(parse_in_subprocess, text, 3000) == parsed(plain, text, 3000)
    assert header_worker._process._child.pid != first.pid


def test_worker_crash_rejects_only_that_update(worker, monkeypatch):
    monkeypatch.setattr(header_worker.sys, "executable", "/bin/false")
    assert "crashed" in parsed(parse_in_subprocess, long_text())
    assert header_worker._process._child is None


def test_worker_exits_when_stdin_closes(worker):
    parsed(parse_in_subprocess, long_text(), 3000)
    child = header_worker._process._child
    child.stdin.close()  # as the kernel does, however the parent ended
    assert child.wait(30) == 0


@pytest.mark.parametrize("name", ["masked", "content", "config", "metrics", "num_examples"])
def test_subprocess_keeps_the_marks_that_a_round_reads(worker, name):
    metadata = {f"gradsharding.{name}": "Deltas"}
    text = json.dumps({"__metadata__": metadata, **json.loads("{" + TENSOR + "}")})
    found = parsed(parse_in_subprocess, text + " " * header_worker.IN_PLACE_BYTES)
    assert found.metadata == metadata


def test_subprocess_drops_metadata_that_is_not_passed_on(worker):
    metadata = {"num_examples": "7", "big": "x" * 70_000, "format": "pt"}
    found = parsed(
        parse_in_subprocess,
        json.dumps({"__metadata__": metadata, **json.loads("{" + TENSOR + "}")}),
    )
    mark = hashlib.sha256(json.dumps(metadata["big"]).encode()).hexdigest()
    assert found.metadata == {"num_examples": "7", "format": "pt", f"{DROPPED}big": mark}


PRIVATE = ',"head.{}":{{"dtype":"F32","shape":[1],"data_offsets":[8,12]}}'


def test_unselected_differences_still_share_tensors():
    parse = Counting()
    headers = Headers(parse, Selection(exclude=["head.*"]))
    found = [
        parsed(headers.parse, "{" + TENSOR + PRIVATE.format(i) + "}", extra=12) for i in range(3)
    ]
    assert [[tensor.name for tensor in header.tensors] for header in found] == [["w"]] * 3
    assert found[0].tensors is found[1].tensors is found[2].tensors
    headers.keep_only([found[0].tensors])
    assert parse.calls == 3
    parsed(headers.parse, "{" + TENSOR + PRIVATE.format(1) + "}", extra=12)
    assert parse.calls == 3, "a text whose tensors are in use is known"


def test_unselected_tensors_are_validated():
    headers = Headers(plain, Selection(exclude=["head.*"]))
    text = "{" + TENSOR + PRIVATE.format(0) + "}"
    for _ in range(2):  # parsed, then known
        assert "truncated" in parsed(headers.parse, text, extra=8)
    parsed(headers.parse, text, extra=12)
    assert "truncated" in parsed(headers.parse, text, extra=8)
