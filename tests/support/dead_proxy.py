"""Make every name unreachable for a test, without resolving it."""

import socket

import pytest


@pytest.fixture
def dead_proxy(monkeypatch):
    """Send all requests, except those for 127.0.0.1, to a port of ours that refuses connections."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        for scheme in ("http", "https"):
            monkeypatch.setenv(f"{scheme}_proxy", f"http://127.0.0.1:{held.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield
