"""A TCP relay between an operator and the test cluster's API server, for outages of that server.

Clients connect without TLS, so that the relay can tell a watch from other requests. They supply
their own token. For an operator process::

    relay = ApiRelay()
    start_operator(namespace, command=relay.command(folder, token))
    relay.cut()
    relay.repair(delay_watches=True)
    relay.release_watches()
    relay.close()
"""

import asyncio
import json
import threading
from contextlib import suppress

from support.e2e.api_server import api_server
from support.e2e.operator_process import COMMAND

_CHUNK = 1 << 16


class ApiRelay:
    """Listens on ``host``.

    An operator in a pod needs an address that pods can reach, and always uses TLS. With
    ``is_encrypted``, the relay passes that through, and cannot recognize requests or watches.
    """

    def __init__(self, host="127.0.0.1", *, is_encrypted=False):
        self._upstream, context = api_server()
        self._tls = None if is_encrypted else context
        self.requests = []
        """The first line of each request that was passed on."""
        self._is_cut = False
        self._is_silent = False
        self._watches_pass = asyncio.Event()
        self._watches_pass.set()
        self._connections = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="api relay")
        self._thread.start()
        self._server = self._run(asyncio.start_server(self._serve, host, 0))
        self.endpoint = f"http://{host}:{self._server.sockets[0].getsockname()[1]}"

    def kubeconfig(self, token):
        """Return a kubeconfig that uses this relay."""
        return json.dumps(
            {
                "apiVersion": "v1",
                "kind": "Config",
                "current-context": "relay",
                "clusters": [{"name": "relay", "cluster": {"server": self.endpoint}}],
                "users": [{"name": "relay", "user": {"token": token}}],
                "contexts": [{"name": "relay", "context": {"cluster": "relay", "user": "relay"}}],
            }
        )

    def command(self, folder, token):
        """Return the ``command`` of an OperatorProcess that uses this relay."""
        file = folder / "relay-kubeconfig"
        file.write_text(self.kubeconfig(token))
        return ("env", f"KUBECONFIG={file}", *COMMAND)

    def cut(self, *, silently=False):
        """Close all connections, and each new one. ``silently`` drops their data instead."""
        self._is_silent = silently
        self._is_cut = True
        if not silently:
            self._run(self._close_connections())

    def repair(self, *, delay_watches=False):
        """Pass requests on again, but with ``delay_watches`` no watch until ``release_watches``."""
        if delay_watches:
            self._loop.call_soon_threadsafe(self._watches_pass.clear)
        self._run(self._close_connections())  # those that have lost data are of no use
        self._is_cut = False

    def release_watches(self):
        self._loop.call_soon_threadsafe(self._watches_pass.set)

    def close(self):
        self._loop.call_soon_threadsafe(self._server.close)
        self._run(self._close_connections())
        self._run(self._loop.shutdown_default_executor())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(30)

    async def _close_connections(self):
        connections = list(self._connections)
        for connection in connections:
            connection.cancel()
        await asyncio.gather(*connections, return_exceptions=True)

    async def _serve(self, from_client, to_client):
        connection = asyncio.current_task()
        self._connections.add(connection)
        try:
            with suppress(OSError, asyncio.CancelledError):
                if not self._is_cut or self._is_silent:
                    await self._relay(from_client, to_client)
        finally:
            to_client.transport.abort()
            self._connections.discard(connection)

    async def _relay(self, from_client, to_client):
        address = (self._upstream.hostname, self._upstream.port or 443)
        from_server, to_server = await asyncio.open_connection(*address, ssl=self._tls)
        directions = [
            asyncio.create_task(self._copy(from_client, to_server, self._admit)),
            asyncio.create_task(self._copy(from_server, to_client)),
        ]
        try:
            await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
        finally:
            to_server.transport.abort()
            for direction in directions:
                direction.cancel()
            await asyncio.gather(*directions, return_exceptions=True)

    async def _copy(self, reader, writer, admit=None):
        while data := await reader.read(_CHUNK):
            if self._is_cut:
                continue
            if admit is not None:
                await admit(data)
            writer.write(data)
            await writer.drain()

    async def _admit(self, data):
        """Clients await each response, so a request begins a chunk."""
        line = data.partition(b"\r\n")[0]
        if not line.endswith(b" HTTP/1.1"):
            return
        if b"watch=true" in line:
            await self._watches_pass.wait()
        self.requests.append(line.decode())
