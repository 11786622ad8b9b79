"""Responses recorded from nginx 1.22.1 and Traefik 3.7, in front of SeaweedFS 4.48.

Headers about the date, the connection and ranges are left out.
"""

from support.scripted_server import Reply

_NGINX = "nginx/1.22.1"


def _nginx_page(status, phrase):
    page = (
        f"<html>\r\n<head><title>{status} {phrase}</title></head>\r\n<body>\r\n"
        f"<center><h1>{status} {phrase}</h1></center>\r\n"
        f"<hr><center>{_NGINX}</center>\r\n</body>\r\n</html>\r\n"
    )
    return Reply(status, page.encode(), {"Server": _NGINX, "Content-Type": "text/html"})


TRAEFIK_NO_ROUTE = Reply(
    404,
    b"404 page not found\n",
    {"Content-Type": "text/plain; charset=utf-8", "X-Content-Type-Options": "nosniff"},
)

NGINX_NO_ROUTE = _nginx_page(404, "Not Found")
NGINX_FORBIDDEN = _nginx_page(403, "Forbidden")
NGINX_PRECONDITION_FAILED = _nginx_page(412, "Precondition Failed")
NGINX_TOO_LARGE = _nginx_page(413, "Request Entity Too Large")
NGINX_STORE_DOWN = _nginx_page(502, "Bad Gateway")

NGINX_OWN_404 = Reply(404, b"Not here", {"Server": _NGINX, "Content-Type": "text/plain"})
"""For a missing key, with ``proxy_intercept_errors on`` and a plain-text ``error_page 404``."""

NGINX_HOST_REWRITTEN = Reply(
    403,
    b'<?xml version="1.0" encoding="UTF-8"?>\n<Error><Code>SignatureDoesNotMatch</Code>'
    b"<Message>The request signature we calculated does not match the signature you provided. "
    b"Check your key and signing method.</Message><Resource>/fed/p</Resource>"
    b"<RequestId>18F662BDC5EEE268CA29D8CA</RequestId><Key>p</Key>"
    b"<BucketName>fed</BucketName></Error>",
    {
        "Server": _NGINX,
        "Content-Type": "application/xml",
        "X-Amz-Request-Id": "18F662BDC5EEE268CA29D8CA",
    },
)

NGINX_STRIPPED_NO_SUCH_KEY = Reply(
    404,
    b'<?xml version="1.0" encoding="UTF-8"?>\n<Error><Code>NoSuchKey</Code>'
    b"<Message>The specified key does not exist.</Message><Resource>/fed/x</Resource>"
    b"<RequestId>18F662BDBF63A7633BE95D76</RequestId><Key>x</Key>"
    b"<BucketName>fed</BucketName></Error>",
    {"Server": _NGINX, "Content-Type": "application/xml"},
)
"""The store's own 404, after ``proxy_hide_header x-amz-request-id``."""
