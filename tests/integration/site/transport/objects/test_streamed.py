"""A large single-PUT upload is streamed instead of held in memory."""

import hashlib
import json
import threading
import tracemalloc
from http.server import BaseHTTPRequestHandler

import numpy as np
import pytest
from support.servers import HttpServer

from gradsharding._shared.documents.urls import UpdateUrls
from gradsharding.client import RetryPolicy, UrlAccess, UrlSet, upload
from gradsharding.errors import UpdateError

KEY, SIZE = "7/a.safetensors", 64 << 20


class Sink(BaseHTTPRequestHandler):
    """Records only the MD5 of each object. It drops the first attempt halfway."""

    protocol_version = "HTTP/1.1"

    def log_message(self, *args):
        """Silent."""

    def do_PUT(self):
        self.server.tries += 1
        digest, left = hashlib.md5(usedforsecurity=False), int(self.headers["Content-Length"])
        while left:
            block = self.rfile.read(min(left, 1 << 16))
            if not block:
                self.close_connection = True
                return
            digest.update(block)
            left -= len(block)
            if left < SIZE // 2:
                self.server.in_the_middle()
                if self.server.tries == 1:
                    self.close_connection = True
                    return
        self.server.stored.append(digest.hexdigest())
        self.send_response_only(200)
        self.send_header("ETag", f'"{digest.hexdigest()}"')
        self.send_header("Content-Length", "0")
        self.end_headers()


@pytest.fixture
def sink():
    with HttpServer(("127.0.0.1", 0), Sink) as server:
        server.tries, server.stored, server.in_the_middle = 0, [], lambda: None
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def file(tmp_path):
    """A sparse update file."""
    header = {
        "__metadata__": {"num_examples": "1"},
        "w": {"dtype": "U8", "shape": [SIZE], "data_offsets": [0, SIZE]},
    }
    text = json.dumps(header).encode()
    file = tmp_path / "a.safetensors"
    file.write_bytes(len(text).to_bytes(8, "little") + text)
    with file.open("r+b") as opened:
        opened.truncate(8 + len(text) + SIZE)
    return file


def send(sink, update, **options):
    url = f"http://127.0.0.1:{sink.server_port}/b/{KEY}"
    urls = UrlSet("a", 1 << 40, None, None, (), (UpdateUrls(7, "b", KEY, url, None),))
    return upload(
        update, UrlAccess(urls, "b", retry_policy=RetryPolicy(pause=0.01)), KEY, **options
    )


def test_upload_is_streamed_and_reread_on_retry(sink, file):
    tracemalloc.start()
    try:
        sent = send(sink, file)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert sent.etag == hashlib.md5(file.read_bytes(), usedforsecurity=False).hexdigest()
    assert sink.tries == 2
    assert peak < SIZE // 4


def test_file_changed_in_flight_is_not_stored(sink, file):
    def change():
        with file.open("r+b") as opened:
            opened.seek(-1, 2)
            opened.write(b"x")

    sink.in_the_middle = change
    with pytest.raises(UpdateError, match="changed"):
        send(sink, file)
    assert sink.stored == []


@pytest.mark.parametrize("moment", ["before hashing", "in flight"])
def test_changed_tensors_are_not_stored(sink, moment):
    weights = np.zeros(SIZE, np.uint8)

    def change(*_):
        weights[-1] = 1

    sink.in_the_middle = change
    check = change if moment == "before hashing" else None
    with pytest.raises(UpdateError, match="snapshot=True"):
        send(sink, {"w": weights}, num_examples=1, check=check)
    assert sink.stored == []
