"""A reducer's report of a request that the store rejected."""

import io
from http.client import HTTPMessage

import pytest

from gradsharding_reducer.invocation.failures import ReducerFailure
from gradsharding_reducer.network.responses import Request, classify
from gradsharding_reducer.task import UrlKind


class Rejection(io.BytesIO):
    status = 400
    headers = HTTPMessage()


@pytest.mark.parametrize("number", [999, 1000, 1001, 10_000])
def test_rejected_part_above_1000_names_the_limit(number):
    request = Request("PUT", f"https://store/b/k?partNumber={number}&uploadId=u", UrlKind.PART)
    response = Rejection(b"<Error><Code>InvalidArgument</Code></Error>")
    error = classify(request, response, 200, is_forwarded=False)
    assert isinstance(error, ReducerFailure)
    assert ("1,000 parts" in str(error)) == (number > 1000)
