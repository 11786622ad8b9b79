"""The reducer's HTTP server runs recorded tasks, and produces the same parts."""

import json
import os
import subprocess
import sys
import time
from contextlib import closing
from http.client import HTTPConnection

import pytest
from compatibility import adapter
from compatibility.frozen import load, releases_with


def request(port, method, path, body=None):
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()


@pytest.fixture
def reducer_port(store):
    port = adapter.free_port()
    command = [sys.executable, "-m", "gradsharding_reducer.entrypoints.http_server"]
    settings = {"PORT": str(port), "GRADSHARDING_ALLOWED_ORIGINS": store.endpoint}
    with subprocess.Popen(command, env=os.environ | settings) as server:
        try:
            wait_until_healthy(server, port)
            yield port
        finally:
            server.kill()


def wait_until_healthy(server, port):
    while True:
        assert server.poll() is None
        try:
            assert request(port, "GET", "/healthz")[0] == 200
        except ConnectionError:
            time.sleep(0.05)
        else:
            return


def test_http_reducer_runs_released_tasks(reducer_port, store):
    for release in releases_with("scenarios/mean.json"):
        scenario = load(release, "scenarios/mean.json")
        store.restore(scenario["interrupted"]["one-shard-done"])
        records = [
            json.loads(one["body"]) for one in scenario["documents"] if "/shards/" in one["key"]
        ]
        parts = {}
        for task in scenario["tasks"]:
            body = task.replace(scenario["endpoint"].encode(), store.endpoint.encode())
            status, response = request(reducer_port, "POST", "/", body)
            assert status == 200, response
            result = json.loads(response)
            parts |= {part["number"]: part["sha256"] for part in result["parts"]}
        assert parts == {p["number"]: p["sha256"] for one in records for p in one["parts"]}
