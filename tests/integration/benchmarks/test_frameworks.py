"""Check the Flower and NVFlare baselines in their own environments (``make flower``, ``make nvflare``)."""

import pytest
from baselines.systems import Server
from harness import layouts
from harness.backend import ROOT
from harness.updates import Workload, download

pytestmark = [pytest.mark.server, pytest.mark.xdist_group("benchmarks")]


def needs(name):
    is_ready = (ROOT / f".venv-{name}/ready").exists()
    return pytest.mark.skipif(not is_ready, reason=f"run make {name}")


def installed(name):
    return pytest.param(name, marks=needs(name))


@pytest.mark.framework
@pytest.mark.parametrize("name", [installed("flower"), installed("nvflare")])
def test_a_round_of(backend, name):
    work = Workload(layouts.small(), 5, name)
    work.upload_updates(backend.bucket())
    before = backend.store.traffic(backend.bucket_name)
    outcome = Server(name).run(backend, work, 1024)
    traffic = backend.store.traffic(backend.bucket_name).since(before)
    assert not outcome.oom
    assert (traffic.gets, traffic.puts) == (work.clients, 1)
    assert work.error(download(backend.bucket(), outcome.outputs)) < 1e-6
