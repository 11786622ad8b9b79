"""A loopback mock of the AWS services that issue credentials: STS, SSO, logins, containers and instances."""

import json
import os
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qsl, urlsplit

from support.servers import HttpServer

ROLE = "arn:aws:iam::123456789012:role/federation"
_ROLES = "/latest/meta-data/iam/security-credentials/"


def clear_aws_environment(monkeypatch, folder):
    """Remove all AWS and proxy settings; the AWS files are ``config`` and ``credentials`` in ``folder``."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "GRADSHARDING_INSTANCE")) or name.upper().endswith("_PROXY"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(folder / "config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(folder / "credentials"))


@dataclass(frozen=True)
class Request:
    service: str
    parameters: dict
    headers: dict


class IdentityServer(HttpServer):
    """Issue the access keys ``SERVICE-1``, ``SERVICE-2``, ... or respond with ``status`` if it is not 200."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.reset()

    def reset(self):
        self.requests, self.status, self.issued = [], 200, 0
        self.expiration = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)

    def variables(self):
        """Return the variables that direct STS, SSO and instance metadata requests here."""
        return {
            "AWS_ENDPOINT_URL_STS": f"{self.url}/sts",
            "AWS_ENDPOINT_URL_SSO": f"{self.url}/sso",
            "AWS_ENDPOINT_URL_SSO_OIDC": f"{self.url}/oidc",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": self.url,
        }

    def services(self):
        return {request.service for request in self.requests}

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        url = urlsplit(self.path)
        service = url.path.split("/")[1].replace("latest", "instance")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        parameters = dict(parse_qsl(f"{url.query}&{body}"))
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.server.requests.append(Request(service, parameters, headers))
        if self.server.status != 200:
            text = (
                "<ErrorResponse><Error><Code>AccessDenied</Code>"
                "<Message>never-shown</Message></Error></ErrorResponse>"
            )
        elif url.path.endswith("/api/token"):
            text = "metadata-token"
        elif url.path.endswith(_ROLES):
            text = "federation"
        else:
            text = self._issue(service, parameters.get("Action"))
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    do_POST = do_PUT = do_GET  # noqa: N815

    def _issue(self, service, action):
        self.server.issued += 1
        key, expiration = f"{service}-{self.server.issued}", self.server.expiration
        until = f"{expiration:%Y-%m-%dT%H:%M:%SZ}"
        if service == "sso":
            role = {"accessKeyId": key, "secretAccessKey": "secret", "sessionToken": "token"}
            role["expiration"] = int(expiration.timestamp() * 1000)
            return json.dumps({"roleCredentials": role})
        if service == "signin":
            keys = {"accessKeyId": key, "secretAccessKey": "secret", "sessionToken": "token"}
            return json.dumps({"accessToken": keys, "expiresIn": 900, "refreshToken": "new"})
        if action:
            return (
                f'<{action}Response xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><{action}Result>'
                f"<Credentials><AccessKeyId>{key}</AccessKeyId><SecretAccessKey>secret</SecretAccessKey>"
                f"<SessionToken>token</SessionToken><Expiration>{until}</Expiration></Credentials>"
                f"</{action}Result></{action}Response>"
            )
        return json.dumps(
            {"AccessKeyId": key, "SecretAccessKey": "secret", "Token": "token", "Expiration": until}
        )
