"""The message of a store's rejection selects the advice, and is never shown."""

import pytest

from gradsharding._shared.store.wire.response import Response


@pytest.mark.parametrize(
    ("code", "message", "advice"),
    [
        ("AccessDenied", "with an explicit deny in a service control policy", "no IAM policy"),
        ("AccessDenied", "because no service control policy allows it", "no IAM policy"),
        ("AccessDenied", "because no identity-based policy allows it", "grant the credentials"),
        ("InvalidArgument", "Part number must be an integer between 1 and 1000", "more parts"),
        ("InvalidArgument", "Invalid version id specified", "check the endpoint"),
    ],
)
def test_advice_follows_the_message(code, message, advice):
    body = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
    status = 403 if code == "AccessDenied" else 400
    error = Response(status, {}, body.encode()).error("bucket", "write 'key'")
    assert error.code == code
    assert advice in str(error)
    assert message not in str(error)
