"""A Lambda platform with a scripted service."""

import json
import threading
from http.server import BaseHTTPRequestHandler

import pytest
from support.ports import reserve_ports
from support.servers import HttpServer

from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding_reducer.task import (
    Extent,
    Header,
    Method,
    Outcome,
    Part,
    ReduceResult,
    ReduceTask,
    Run,
    Source,
    SourceObject,
    Tuning,
)

ORIGIN = "http://store:9000"
FUNCTION = FunctionSpec(256, 5, 8, 8, (ORIGIN,))
RESULT = ReduceResult("round", 1, 0, "0" * 64, Outcome.DONE).to_json()
TASK = ReduceTask(
    round="round", revision=1, shard=3, plan="0" * 64, method=Method("FedAvg"),
    sources=(Source("update", 1, (SourceObject("http://store:9000/u", "e"),), (Extent(0, 4, 0, 0),)),),
    runs=(Run("F32", 0, 4),), parts=(Part(0, 1, 0, 4, "http://store:9000/p"),),
    header=Header("http://store:9000/h", 0, "0" * 64), record_url="http://store:9000/r", budget_seconds=1.0,
    tuning=Tuning(4096, 1),
)  # fmt: skip
CONFIGURATION = {
    "MemorySize": 512,
    "Timeout": 900,
    "State": "Active",
    "LastUpdateStatus": "Successful",
    "Environment": {"Variables": {"GRADSHARDING_ALLOWED_ORIGINS": ORIGIN}},
}


class FakeLambda:
    """Serves ``response``, which is (status, body, headers) or a function of the handler."""

    def __init__(self):
        self.configuration = (200, json.dumps(CONFIGURATION).encode(), {})
        self.response = (200, RESULT, {})
        self.bodies, self.paths, self.headers = [], [], []
        self.expired_key = None
        fake = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self):
                fake.paths.append(self.path)
                if f"Credential={fake.expired_key}/" in self.headers.get("Authorization", ""):
                    self.send(403, b"{}", {"x-amzn-ErrorType": "ExpiredTokenException"})
                else:
                    self.send(*fake.configuration)

            def do_POST(self):
                fake.paths.append(self.path)
                fake.headers.append(self.headers)
                self.body = self.rfile.read(int(self.headers["content-length"]))
                fake.bodies.append(self.body)
                if callable(fake.response):
                    fake.response(self)
                else:
                    self.send(*fake.response)

            def send(self, status, body, headers):
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *args):
                pass

        class Server(HttpServer):
            def handle_error(self, request, client_address):
                pass

        self.server = Server(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}"
        threading.Thread(
            target=self.server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True
        ).start()


@pytest.fixture
def fake(monkeypatch):
    for name, value in (
        ("ACCESS_KEY_ID", "x"),
        ("SECRET_ACCESS_KEY", "x"),
        ("REGION", "eu-west-1"),
    ):
        monkeypatch.setenv(f"AWS_{name}", value)
    (closed,) = reserve_ports(1)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed}")  # Lambda must ignore it
    fake = FakeLambda()
    monkeypatch.setenv("AWS_ENDPOINT_URL_LAMBDA", fake.url)
    yield fake
    fake.server.shutdown()
    fake.server.server_close()
