"""Serve /healthz, /readyz and /metrics.

The operator is healthy while its event loop is responsive and every running round was reconciled
recently. Kubernetes API problems affect only readiness, because a restart would not fix them.
"""

import asyncio
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest

from gradsharding.errors import SettingsError
from gradsharding.kube.runtime.timing import Sleep

MAX_LAG = 10.0
"""Maximum event loop lag in seconds."""
MAX_PASS_AGE = 180.0
"""Maximum seconds between reconciliations of a running round."""


@dataclass(slots=True)
class Health:
    """Liveness and readiness state.

    ``reconcile_age`` returns the longest time that a running round has gone unreconciled, and
    ``waiting`` returns why the operator is not ready.
    """

    reconcile_age: Callable[[], float]
    waiting: Callable[[], str] = str
    lag: float = 0.0

    async def watch(
        self,
        every: float,
        monotonic: Callable[[], float] = time.monotonic,
        sleep: Sleep = asyncio.sleep,
    ) -> None:
        """Measure event loop lag until cancelled."""
        while True:
            started = monotonic()
            await sleep(every)
            self.lag = monotonic() - started - every

    def problem(self) -> str:
        """Return why the operator should be restarted, or an empty string."""
        if self.lag > MAX_LAG:
            return f"the event loop is lagging by {self.lag:.0f} s"
        seconds = self.reconcile_age()
        if seconds > MAX_PASS_AGE:
            return f"a running round has not been reconciled for {seconds:.0f} s"
        return ""


async def serve(port: int, health: Health, registry: CollectorRegistry) -> web.AppRunner:
    """Start the server; stop it with ``cleanup()``. Raises SettingsError if binding fails."""

    async def healthz(_: web.Request) -> web.Response:
        problem = health.problem()
        return web.Response(text=problem or "ok", status=503 if problem else 200)

    async def readyz(_: web.Request) -> web.Response:
        problem = health.problem() or health.waiting()
        return web.Response(text=problem or "ok", status=503 if problem else 200)

    async def metrics(_: web.Request) -> web.Response:
        return web.Response(
            body=generate_latest(registry), headers={"Content-Type": CONTENT_TYPE_LATEST}
        )

    app = web.Application()
    app.add_routes(
        [web.get("/healthz", healthz), web.get("/readyz", readyz), web.get("/metrics", metrics)]
    )
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    try:
        await web.SockSite(runner, _listen(port)).start()
    except OSError as error:
        await runner.cleanup()
        why = error.strerror or "unknown error"
        raise SettingsError(
            f"environment variable GRADSHARDING_PORT: cannot listen on port {port}: {why}"
        ) from None
    return runner


def _listen(port: int) -> socket.socket:
    """Listen on all interfaces for the kubelet and Prometheus: dual-stack, or else IPv4 only."""
    try:
        return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    except OSError, ValueError:
        return socket.create_server(("", port))
