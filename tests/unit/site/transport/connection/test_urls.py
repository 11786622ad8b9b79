"""URL files: parsing, validation, part sizes, and keeping URLs out of messages."""

import json

import pytest

from gradsharding._coordinator.members.update_urls import part_layout
from gradsharding._shared.documents.urls import Multipart, ObjectLocation, Read, UpdateUrls, UrlSet
from gradsharding._shared.transfer_sizes import MAX_PARTS, MAX_PUT_BYTES, PART_BYTES
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding.errors import ResourceError, UpdateError

SECRET = "https://store:9000/b/k?X-Amz-Signature=c0ffee"
MIB = 1 << 20


def a_set(multipart=None, updates=1):
    rows = tuple(
        UpdateUrls(number, "b", f"{number}/a.safetensors", SECRET, multipart)
        for number in range(1, updates + 1)
    )
    return UrlSet(
        "a", 10, ObjectLocation("b", "latest.json"), None, (Read("b", "m", SECRET),), rows
    )


def parts(count, part_bytes=5 * MIB):
    return Multipart("c0ffee-upload", part_bytes, (SECRET,) * count, SECRET, SECRET)


def test_url_file_round_trip(tmp_path):
    file = tmp_path / "a.json"
    for urls in (a_set(), a_set(parts(3), 2)):
        file.write_text(json.dumps(urls.to_document()))
        assert UrlSet.read(file) == urls


def test_repr_hides_urls():
    for shown in (repr(a_set(parts(2))), str(a_set())):
        assert "c0ffee" not in shown
        assert "latest.json" in shown


def changed(path, value):
    document = a_set(parts(2)).to_document()
    at = document
    for name in path[:-1]:
        at = at[name]
    at[path[-1]] = value
    return json.dumps(document)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("", "f is not a URL file"),
        ("[1]", "f is not a URL file"),
        pytest.param("[" * 100_000, "f is not a URL file", id="deeply-nested"),
        ('{"version": 2}', "version 2"),
        ('{"version": "1"}', '"version" is text'),
        ('{"version": null}', '"version" is not a number'),
        ('{"version": 1,\n "put": "c0ffee",\n}', "line 2, column 17: trailing comma"),
        ('{"reads": ["c0ffee", ]}', "line 1, column 20: trailing comma"),
        ('{"put": "c0ffee"', "cut off"),
        ('{"put": "c0ffee', "column 9: unterminated string"),
        ('{"version": 1}', "at 'client': the field is missing"),
        (changed(["client"], "../other"), "at client"),
        (changed(["client"], ".."), "at client"),
        (changed(["model"], {"bucket": "b", "key": "r/.bashrc"}), "at model"),
        (changed(["expires"], "soon"), "at expires: expected a whole number"),
        (changed(["pointer"], {"bucket": "b"}), "at 'key'"),
        (changed(["reads"], {}), "at reads"),
        (changed(["reads"], ["x"]), "at reads"),
        (changed(["reads", 0, "url"], "file:///c0ffee"), "at url"),
        (changed(["reads", 0, "url"], "http://[c0ffee"), "at url"),
        (changed(["updates", 0, "put"], ""), "at put"),
        (changed(["updates", 0, "multipart", "parts"], SECRET), "at parts"),
        (changed(["updates", 0, "multipart", "parts"], []), "at part_bytes"),
        (changed(["updates", 0, "multipart", "part_bytes"], 0), "at part_bytes"),
    ],
)
def test_invalid_url_file_is_rejected_without_showing_urls(body, expected):
    with pytest.raises(ResourceError) as raised:
        UrlSet.from_json(body.encode(), "f")
    assert expected in str(raised.value)
    assert "c0ffee" not in str(raised.value)


@pytest.mark.parametrize(
    ("size", "wanted"),
    [
        (0, (1, None)),
        (5 * MIB, (5 * MIB, None)),
        (5 * MIB + 1, (5 * MIB, "c0ffee-upload")),
        (15 * MIB, (5 * MIB, "c0ffee-upload")),
        (15 * MIB + 1, (15 * MIB + 1, None)),
        (MAX_PUT_BYTES, (MAX_PUT_BYTES, None)),
    ],
)
def test_multipart_is_used_only_if_the_update_fits(size, wanted):
    access = UrlAccess(a_set(parts(3)), "b")
    assert access.cut("1/a.safetensors", size, 16 * MIB) == wanted


def test_oversized_update_is_rejected():
    with pytest.raises(UpdateError, match=r"5,368,709,121.*5,368,709,120"):
        UrlAccess(a_set(), "b").cut("1/a.safetensors", MAX_PUT_BYTES + 1, 1)


@pytest.mark.parametrize("size", [1, PART_BYTES, PART_BYTES + 1, 20 << 30, 700 << 30, 5 << 40])
def test_part_layout_covers_requested_size(size):
    part_bytes, count = part_layout(size)
    assert part_bytes * (count - 1) < size <= part_bytes * count
    assert PART_BYTES <= part_bytes <= 5 << 30
    assert count <= MAX_PARTS
    assert size > 128 << 30 or count <= 256


def test_file_above_the_limit_is_rejected_with_it():
    with pytest.raises(ResourceError, match="f exceeds the 256 MiB"):
        UrlSet.from_json(bytes((256 << 20) + 1), "f")
