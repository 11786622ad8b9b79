"""Hundreds of concurrent invocations: open files, certificates, handshakes and memory."""

import asyncio
import json
import resource
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from support.address_check import guarded_path
from support.e2e.waiting import wait_for
from support.lambda_platform import FUNCTION, RESULT, TASK
from support.sliced_rounds import ON_LAMBDA

from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.base import Unreachable
from gradsharding_reducer.task import Outcome

CERTIFICATE = str(Path(__file__).parents[4] / "support/reducer/tls.pem")


def invoke_together(fake, count, endpoint=None, **options):
    """Invoke ``count`` functions, none of which responds before all are running."""
    running = threading.Barrier(count, timeout=60)

    def respond(handler):
        running.wait()
        handler.send(200, RESULT, {})

    async def invoke(platform):
        async with platform.turn("round"):
            return await platform.invoke(TASK, 1)

    async def run():
        platform = LambdaPlatform("gradsharding-f", endpoint=endpoint, **options)
        try:
            await platform.prepare(FUNCTION)
            return await asyncio.gather(*(invoke(platform) for _ in range(count)))
        finally:
            await platform.release()

    fake.response = respond
    return [result.outcome for result in asyncio.run(run())]


@pytest.fixture
def secure_endpoint(fake):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(CERTIFICATE)
    accept = fake.server.get_request

    def accept_tls():
        connection, address = accept()
        return tls.wrap_socket(connection, server_side=True), address

    fake.server.get_request = accept_tls
    return fake.url.replace("http:", "https:")


@pytest.fixture
def few_open_files():
    """Apply the default limit of macOS."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.usefixtures("few_open_files")
def test_more_functions_run_at_once_than_the_process_could_open_files(fake):
    assert invoke_together(fake, 260) == [Outcome.DONE] * 260


def test_connections_share_one_reading_of_the_ca_bundle(fake, secure_endpoint, monkeypatch):
    loaded = []
    load = ssl.SSLContext.load_verify_locations

    def record(context, file=None, *arguments, **options):
        loaded.append(file)
        return load(context, file, *arguments, **options)

    monkeypatch.setattr(ssl.SSLContext, "load_verify_locations", record)
    monkeypatch.setenv("AWS_CA_BUNDLE", CERTIFICATE)
    assert invoke_together(fake, 8, secure_endpoint) == [Outcome.DONE] * 8
    assert loaded.count(CERTIFICATE) == 1


@pytest.mark.parametrize("case", ["unknown issuer", "other host", "missing bundle"])
def test_unverified_endpoint_gets_no_request(fake, secure_endpoint, monkeypatch, tmp_path, case):
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    if case == "other host":
        monkeypatch.setenv("AWS_CA_BUNDLE", CERTIFICATE)
        secure_endpoint = secure_endpoint.replace("127.0.0.1", "localhost")
    if case == "missing bundle":
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "missing.pem"))
    with pytest.raises(Unreachable, match="SSLError"):
        invoke_together(fake, 1, secure_endpoint)
    assert not fake.paths


def test_stalled_handshake_is_not_blamed_on_the_function(fake):
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(Unreachable):
        invoke_together(
            fake, 1, f"https://127.0.0.1:{silent.getsockname()[1]}", connect_seconds=0.2
        )


def peak_with_all_running(fake, **function):
    """Return the number of functions of a round of 4,000 updates, and its runner's peak in MiB."""
    measured = threading.Event()
    fake.bodies.clear()
    fake.response = lambda _handler: measured.wait()
    settings = json.dumps(ON_LAMBDA | {"timeoutSeconds": 900, "maxConcurrency": 128} | function)
    command = [sys.executable, "-m", "support.many_urls", settings]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as runner:
        try:
            functions = int(runner.stdout.readline())
            wait_for("all invocations", lambda: len(fake.bodies) == functions, seconds=300)
            return functions, int(runner.communicate(b"\n")[0])
        finally:
            measured.set()


@pytest.mark.timeout(600)
def test_slices_of_4000_updates_need_little_more_memory_than_whole_shards(fake, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", guarded_path(Path(__file__).parents[4]))
    shards, whole_mib = peak_with_all_running(fake, shards=9)
    slices, sliced_mib = peak_with_all_running(fake)
    assert (shards, slices) == (9, 52)
    assert sliced_mib <= whole_mib + slices  # an uncompressed task takes several MiB
