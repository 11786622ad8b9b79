"""Transfers over links that are slow, slow down or fail. Rates are in Mbit/s."""

import time

import pytest
from support.gateways.servers import Nginx, Traefik
from support.gateways.study import TRAINED, Upload

MB = 1_000_000
SENT_ONCE = 1.05
"""The traffic of an undisturbed upload, with its packet headers."""


@pytest.mark.parametrize(
    ("size", "rate", "setting"),
    [
        pytest.param(45 * MB, 25, "readTimeout: 12s", id="45MB"),
        pytest.param(67 * MB, 30, "readTimeout: 12s", id="67MB"),
        pytest.param(45 * MB, 5, "idleTimeout: 180s", id="defaults", marks=pytest.mark.soak),
    ],
)
def test_site_adapts_to_a_time_limit(study, size, rate, setting):
    study.expose(Traefik, {"readTimeout: 3600s": setting})
    study.link.limit(rate)
    study.start(size, rounds=2)
    site = study.join()

    Upload(study, site).finish()
    second_traffic = Upload(study, site, 2).finish()

    study.finish()
    assert second_traffic < 1.2 * SENT_ONCE
    assert "readTimeout" in site.output
    assert "TLS" not in site.output


def test_upload_continues_when_the_link_slows_down(study):
    study.expose(Nginx)
    study.link.limit(40)
    study.start(20 * MB)
    upload = Upload(study, study.join())

    upload.reach(0.8)
    study.link.limit(3)

    assert upload.finish() < 1.2 * SENT_ONCE
    study.finish()


@pytest.mark.parametrize("seconds", [5, 20])
@pytest.mark.parametrize(("size", "rate"), [(4 * MB, 5), (20 * MB, 25)], ids=["4MB", "20MB"])
def test_upload_continues_after_an_outage(study, size, rate, seconds):
    study.expose(Nginx)
    study.link.limit(rate)
    study.start(size)
    upload = Upload(study, study.join())

    upload.reach(0.7)
    study.link.cut()
    time.sleep(seconds)
    study.link.restore()

    assert upload.finish() < 1.1 * SENT_ONCE
    study.finish()


def test_download_continues_after_an_outage(study):
    study.expose(Nginx)
    study.link.limit(20, "downlink")
    study.start(40 * MB)
    site = study.join()

    site.wait_until(lambda: study.link.received_bytes > 0.6 * study.size)
    study.link.cut()
    time.sleep(20)
    study.link.restore()
    site.wait_for(TRAINED)

    traffic = study.link.received_bytes / study.size
    print(f"measured: {traffic:.2f} times the model's bytes")
    assert traffic < 1.1 * SENT_ONCE
    study.link.limit(1000, "downlink")
    study.finish()


def test_site_names_a_size_limit_and_keeps_its_update(study):
    # nginx responds at once, and closes the connection while the site is still sending.
    study.expose(Nginx, {"client_max_body_size 0;": "lingering_time 2s;"})
    study.link.limit(4)
    study.start(4 * MB)
    site = study.join()
    study.release_trainers()

    site.wait_for("client_max_body_size|TLS")
    assert "413" in site.output
    assert "TLS" not in site.output

    site.stop()
    study.gateway.reconfigure()
    restarted = study.join()
    study.finish()
    assert TRAINED not in restarted.output
