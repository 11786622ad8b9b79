"""The named operations interpret a store's responses."""

import pytest

from gradsharding._shared.store.wire.response import Response
from gradsharding._site.transport.connection import operations
from gradsharding.errors import StoreRefused


class ScriptedStore:
    """Returns or raises the given results in order."""

    bucket = "b"

    def __init__(self, *results):
        self._results = iter(results)

    def ask(self, *_arguments, **_options):
        if isinstance(result := next(self._results), Exception):
            raise result
        return result


def truncated_page(number):
    body = (
        f"<ListPartsResult><Part><PartNumber>{number}</PartNumber><ETag>e</ETag></Part>"
        "<IsTruncated>true</IsTruncated><NextPartNumberMarker>1</NextPartNumberMarker>"
        "</ListPartsResult>"
    )
    return Response(200, {}, body.encode())


def test_listing_keeps_the_pages_before_a_denied_one():
    store = ScriptedStore(truncated_page(1), StoreRefused("denied", "AccessDenied"))
    assert operations.list_parts(store, "k", "u") == [(1, "e")]


def test_listing_ends_at_a_repeated_marker():
    store = ScriptedStore(truncated_page(1), truncated_page(2))
    assert operations.list_parts(store, "k", "u") == [(1, "e"), (2, "e")]


@pytest.mark.parametrize(
    ("result", "code"),
    [
        (Response(404, {}, b"<Error><Code>NoSuchUpload</Code></Error>"), "NoSuchUpload"),
        (StoreRefused("expired", "UrlsExpired"), "UrlsExpired"),
    ],
)
def test_listing_reports_other_failures(result, code):
    with pytest.raises(StoreRefused) as raised:
        operations.list_parts(ScriptedStore(truncated_page(1), result), "k", "u")
    assert raised.value.code == code


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (
            200,
            b"<CompleteMultipartUploadResult><ETag>e-2</ETag></CompleteMultipartUploadResult>",
            ("e-2", ""),
        ),
        (200, b"<CompleteMultipartUploadResult/>", ("", "")),
        (200, b"<Error><Code>SlowDown</Code></Error>", (None, "SlowDown")),
        (200, b"<CompleteMulti", (None, "")),
        (404, b"<Error><Code>NoSuchUpload</Code></Error>", (None, "NoSuchUpload")),
        (409, b"", (None, "ConditionalRequestConflict")),
        (412, b"", (None, "PreconditionFailed")),
    ],
)
def test_completion_yields_an_etag_or_an_error_code(status, body, expected):
    store = ScriptedStore(Response(status, {}, body))
    assert operations.complete(store, "k", "u", {1: "e"}, replace=False) == expected
