"""Share boto3 clients between concurrent rounds.

Each new client parses botocore's service models and fetches credentials. Hundreds of them would
not fit in the operator's memory.
"""

import threading
from collections.abc import Callable, Hashable
from typing import Any


class SharedClient:
    """A client that is created on first use, and closed when its last user leaves."""

    def __init__(self) -> None:
        self.users = 0
        self.was_refused = False
        """A client keeps its first credentials, so it gets no new users after a refusal."""
        self._client: Any = None
        self._connecting = threading.Lock()

    def get(self, connect: Callable[[], Any]) -> Any:
        """Return the client. This blocks, so call it in a thread."""
        with self._connecting:
            if self._client is None:
                self._client = connect()
            return self._client

    def leave(self) -> None:
        """End one use that began with ``SharedClients.join``."""
        self.users -= 1
        if not self.users and self._client is not None:
            self._client.close()
            self._client = None


class SharedClients:
    """The clients of one event loop, by their settings."""

    def __init__(self) -> None:
        self._clients: dict[Hashable, SharedClient] = {}

    def join(self, settings: Hashable) -> SharedClient:
        """Become a user of the client with these settings."""
        self._clients = {
            key: client
            for key, client in self._clients.items()
            if client.users and not client.was_refused
        }
        shared = self._clients.setdefault(settings, SharedClient())
        shared.users += 1
        return shared
