"""Properties that the callers of each parser rely on. A check receives a result and its input."""

import io
import json
import math
import re
import warnings
from datetime import datetime
from pathlib import PurePath
from urllib.parse import quote, urlsplit

import numpy as np
from fuzz.mutators import unpack_file

from gradsharding._coordinator.planning.inputs.layout import TensorLayout, locate
from gradsharding._shared.documents.invitation import AccessDocument, Invitation, parse_access
from gradsharding._shared.documents.urls import UrlSet
from gradsharding._shared.store.wire import xml
from gradsharding.api.pointer import MAX_BYTES, Pointer
from gradsharding.errors import UpdateError
from gradsharding.formats import safetensors
from gradsharding.formats.header import IN_FILES
from gradsharding.formats.metadata import patch
from gradsharding_reducer.task import CONTENTS, DTYPES, stored_bytes

MAX_MESSAGE = 2000


def message(text):
    """An error fits on one line of a log or a status, and cannot control a terminal."""
    assert len(text) <= MAX_MESSAGE, f"a message of {len(text)} characters"
    assert text.isprintable(), f"unescaped text in {text!r}"


def _file_name(name):
    """A name can be joined to a local folder without leaving it."""
    assert PurePath(name).name == name != "..", name
    assert b"\0" not in name.encode(), name


def _header_value(etag):
    assert re.fullmatch("[ -~]*", etag), f"{etag!r} cannot be sent in If-Match"


def _tensors_fill_file(header, size):
    end = 0
    for tensor in header.tensors:
        width = DTYPES[tensor.dtype]
        assert (tensor.start, tensor.end) == (end, end + math.prod(tensor.shape) * width)
        np.broadcast_to(np.zeros((), f"u{width}"), tensor.shape)  # NumPy accepts the shape
        end = tensor.end
    assert 0 < header.data_start < header.data_start + end == size


def safetensors_header(header, data):
    _, size = unpack_file(data)
    _tensors_fill_file(header, size)
    written = safetensors.write(header.tensors, header.metadata)
    again = safetensors.parse(written, len(written) + size - header.data_start)
    assert (again.tensors, again.metadata) == (header.tensors, header.metadata)


def encoded_header(header, data):
    """Offsets follow from the logical shapes, and a round locates exactly the file's data."""
    end = 0
    for name, dtype, shape, *offsets in header.tensors:
        length = stored_bytes(header.encodings.get(name, dtype), math.prod(shape))
        assert offsets == [end, end + length]
        end += length
    assert header.data_start + end == unpack_file(data)[1]
    try:
        extents, spans = locate(TensorLayout.of(one[:3] for one in header.tensors), header)
    except UpdateError as error:
        message(str(error))
        return
    assert extents == ((0, end, 0, 0),)
    assert not spans or spans[-1].stored_end == end


def patch_header(parsed, data):
    target, header = parsed
    encoded_header(header, data)
    assert patch.patch_target(patch.describe(target)) == target
    quote(target.base_key)
    _header_value(target.base_etag)


def npy_header(header, data):
    """Compare with NumPy, if it reads the header too. It accepts fewer kinds of whitespace."""
    front, size = unpack_file(data)
    _tensors_fill_file(header, size)
    file, format_ = io.BytesIO(front), np.lib.format
    is_first_version = format_.read_magic(file) == (1, 0)
    read = format_.read_array_header_1_0 if is_first_version else format_.read_array_header_2_0
    try:
        with warnings.catch_warnings(action="ignore"):
            shape, fortran_order, dtype = read(file)
    except Exception:  # noqa: BLE001
        return
    (tensor,) = header.tensors
    assert (tensor.shape, tensor.dtype) == (shape, IN_FILES[dtype.name])
    assert (fortran_order, file.tell()) == (False, header.data_start)


def index(parsed, data):
    weight_map = {name: file for file, names in parsed.tensors.items() for name in names}
    assert weight_map == json.loads(data.decode("utf-8-sig").strip())["weight_map"]
    for file in parsed.tensors:
        _file_name(file)
        assert len(file.encode()) <= 255, "too long for a file system"


def xml_document(root, data):
    assert b"<!DOCTYPE" not in data.replace(b"\0", b""), "entities can be declared"


def objects_page(page, data):
    for entry in page.entries:
        assert entry.size >= 0
        assert datetime.fromisoformat(entry.last_modified).tzinfo is not None
        _header_value(entry.etag)
        if xml.fits_xml(entry.key):
            assert xml.parse(xml.delete_request([entry.key])).findtext("Object/Key") == entry.key


def parts_page(page, data):
    etags = dict(page.entries)
    assert len(xml.parse(xml.complete_request(etags))) == len(etags)


def round_trip(document, data):
    assert type(document).from_json(document.to_json()) == document


def task(parsed, data):
    round_trip(parsed, data)
    assert sorted(parsed.order) == list(range(len(parsed.read)))
    assert parsed.work.needs_base == (parsed.server is not None)
    for source in parsed.read:
        for extent in source.extents:
            assert extent.object < len(source.objects)
            assert all(0 <= number <= 2**63 for number in extent)


def pointer(parsed, data):
    written = parsed.to_json()
    if len(written) <= MAX_BYTES:  # escapes can make it longer than the input
        assert Pointer.from_json(written, "output") == parsed
    assert parsed.content in CONTENTS
    quote(parsed.bucket + parsed.prefix)
    float(parsed.round + parsed.rounds)
    if parsed.model is not None:
        quote(parsed.model.bucket + parsed.model.key)
        assert "\0" not in parsed.model.key
        float(parsed.model.bytes)
        _header_value(parsed.model.etag)


def url_set(urls, data):
    assert UrlSet.from_json(json.dumps(urls.to_document()).encode(), "output") == urls
    _file_name(urls.client)
    float(urls.expires)
    for one in filter(None, (urls.pointer, urls.model, *urls.reads, *urls.updates)):
        quote(one.bucket + one.key)
    links = [read.url for read in urls.reads] + [update.put for update in urls.updates]
    for multipart in filter(None, (update.multipart for update in urls.updates)):
        links += [*multipart.parts, multipart.complete, multipart.list]
    for link in links:
        assert link.isprintable(), "not a request target"
        assert (urlsplit(link).port or 0) < 2**16


def invitation(parsed, data):
    assert Invitation.from_json(json.dumps(parsed.to_document()).encode(), "output") == parsed
    _file_name(parsed.member)
    assert parsed.url.isprintable(), "not a request target"
    (parsed.token + parsed.pointer_path).encode()


def access_document(document, data):
    assert parse_access(document.to_json(), "output").to_json() == document.to_json()
    if isinstance(document, AccessDocument):
        invitation(document.invitation, data)
        if document.urls is not None:
            url_set(document.urls, data)
