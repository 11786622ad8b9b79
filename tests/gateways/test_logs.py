"""nginx logs a failed request with its URL, which may be a site's invitation."""

import ssl
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import pytest
from support.gateways.servers import Nginx

# Status 444 makes nginx close the connection without a response, as a store that restarts would.
DROPPING_STORE = {
    "http {": "http { server { listen unix:dropping.sock; access_log off; return 444; }",
    "location / {": "location /dropped { proxy_pass http://unix:dropping.sock; } location / {",
}


@pytest.mark.parametrize(("level", "is_logged"), [("crit", False), ("notice", True)])
def test_dropped_connection_logs_the_url_only_below_crit(study, monkeypatch, level, is_logged):
    monkeypatch.chdir(study.folder)  # the socket's absolute path would be too long
    study.expose(Nginx, DROPPING_STORE | {" crit;": f" {level};"})
    context = ssl.create_default_context(cafile=study.gateway.certificate)
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))

    with pytest.raises(HTTPError, match="502") as raised:
        opener.open(f"{study.gateway.endpoint}/dropped?X-Amz-Signature=secret")
    raised.value.close()

    assert ("X-Amz-Signature" in (study.folder / "nginx.log").read_text()) == is_logged
